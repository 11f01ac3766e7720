"""The composition root: builds a node from its configuration and runs it. Only this module creates the services."""

import asyncio
import contextlib
import functools
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from appliance import __version__
from appliance.common.clock import Clock
from appliance.common.ids import NodeName, Term
from appliance.common.log_throttle import Throttle
from appliance.common.settings import Member
from appliance.config.config import Config
from appliance.consensus.driver import ConsensusDriver
from appliance.consensus.interfaces import Transport
from appliance.consensus.raftos_engine import RaftosEngine
from appliance.evidence.store import EvidenceStore
from appliance.exchange.aggregator_jobs import AggregatorJobs
from appliance.exchange.participant_jobs import ParticipantJobs, finished
from appliance.exchange.sealed.blind_tokens import Wallet
from appliance.exchange.sealed.update_encoder import UpdateEncoder
from appliance.exchange.secagg.jobs import SecAggJobs
from appliance.exchange.secagg.share_store import ShareStore
from appliance.mesh.headers import MessageHeaders
from appliance.node.core import NodeCore
from appliance.node.credentials import Credentials
from appliance.node.dispatcher import Dispatcher
from appliance.node.environment import Environment, MakeWorker
from appliance.node.executor import Executor
from appliance.node.full_disk import run_while_space_lasts
from appliance.node.handlers.sealed import EnvelopeSender
from appliance.node.interfaces import ConsensusEngine, Worker
from appliance.node.monitoring.history import Elections
from appliance.node.node import RunningNode
from appliance.node.services import Services
from appliance.node.study_start import StudyStarter
from appliance.node.trainer_process import kept_running
from appliance.node.training_hours import TrainingHours
from appliance.operator.server import operator_api
from appliance.pki.consensus_signer import ConsensusSigner
from appliance.pki.identity import NodeIdentity
from appliance.pki.leader_statements import StatementVerifier
from appliance.protocol.messages import MeshMessage
from appliance.raft.fault_detection import Equivocation
from appliance.raft.hard_state import VoterHistory
from appliance.raft.messages import Entry
from appliance.raft.proposal import Objection, Proposal
from appliance.raft.ready import CertifiedEntries, Role
from appliance.rounds.exchange import FinishedUpdate
from appliance.storage.checksummed import Absent
from appliance.storage.evaluations import EvaluationStore
from appliance.storage.files import lock_folder, open_folder
from appliance.storage.models import ModelStore, ResidualStore, UpdateStore
from appliance.storage.secret_files import seed
from appliance.storage.temp_files import SpoolFile
from appliance.systemd.journal import JournalHandler
from appliance.systemd.notify import Notifier


class DispatcherProxy:
    """Forwards callbacks to the dispatcher. The mesh and consensus are created first, because it depends on both."""

    def __init__(self) -> None:
        self.target: Dispatcher | None = None

    def on_message(self, peer: NodeName, message: MeshMessage) -> None:
        """Forward a message. One that arrives before the node is ready is dropped; the sender will retry."""
        if self.target is not None:
            self.target.on_message(peer, message)

    def wants(self, peer: NodeName, label: MessageHeaders) -> str | None:
        """Forward the mesh's query on whether to receive an incoming message."""
        return "this node is not ready" if self.target is None else self.target.wants(peer, label)

    # Consensus makes no callbacks before its own task runs, and the dispatcher exists by then.

    def on_role(self, role: Role, term: Term, leader: NodeName | None) -> None:
        self._conductor.on_role(role, term, leader)

    def on_committed(self, entries: tuple[Entry, ...]) -> None:
        self._conductor.on_committed(entries)

    def on_shown(self, stretch: CertifiedEntries, roll: VoterHistory) -> None:
        self._conductor.on_shown(stretch, roll)

    def on_contradiction(self, found: Equivocation) -> None:
        self._conductor.on_contradiction(found)

    def on_members(self, members: Mapping[NodeName, Member]) -> None:
        self._conductor.on_members(members)

    def accepts(self, data: bytes) -> bool:
        return self._conductor.signing.accepts(data)

    def validate(self, proposal: Proposal) -> Objection | None:
        return self._conductor.signing.validate(proposal)

    def snapshot(self) -> bytes:
        return self._conductor.snapshot()

    def restore(self, state: bytes) -> None:
        self._conductor.restore(state)

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        self._conductor.fetch_snapshot(nodes)

    @property
    def _conductor(self) -> Dispatcher:
        assert self.target is not None  # noqa: S101 - see above
        return self.target


COMPLAINTS_EVERY_S = 60.0
CLOSE_WITHIN_S = 2.0

log = logging.getLogger(__name__)


async def run(
    config: Config,
    stop: asyncio.Event,
    *,
    reread: Callable[[], Config] | None = None,
    journal: JournalHandler | None = None,
    trainer: Sequence[str] = (),
) -> None:
    """Run a node until ``stop`` is set; while its disk is full, wait for space.

    Args:
        load_config: reads the configuration file again, for ``p2pfl-node reload`` and SIGHUP; None without a file.
        journal: the log handler whose entries get the node's name, role, term and round as fields.
        trainer: the trainer command to supervise; empty if the trainer is run separately.

    Raises:
        OperatorError: the node can't start or continue. The message gives the cause and the remedy.
    """
    outside, notifier = Environment(), Notifier()
    bugs: list[Exception] = []
    stop_on_bugs(stop, bugs, outside.clock)

    with contextlib.ExitStack() as stack:
        stack.callback(os.close, lock_folder(config.state))
        async with operator_api(config.operator, config.state) as api, kept_running(trainer):

            async def life() -> None:
                async with running_node(config, outside, reread or (lambda: config)) as node:
                    if journal is not None:
                        journal.context = node.log_fields
                    if reread is not None:
                        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, node.hang_up)
                    notifier.ready()
                    log.info("%s %s is up, member of %s", config.node, __version__, config.cluster.name)
                    with api.answered_by(node):
                        await node.serve(stop, notifier)

            await run_while_space_lasts(life, state=config.state, tell=api.tell, stop=stop, notifier=notifier)
    if bugs:
        raise bugs[0]


def stop_on_bugs(stop: asyncio.Event, bugs: list[Exception], clock: Clock) -> None:
    """Stop the node on any unexpected exception. systemd then restarts it from its durable state.

    An OSError, such as running out of file descriptors, is not a bug and is only logged, once a minute. Otherwise an
    unauthenticated client could stop the node by opening many connections.
    """
    complaints = Throttle(COMPLAINTS_EVERY_S)

    def handle(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error, message = context.get("exception"), context.get("message")
        if isinstance(error, Exception) and not isinstance(error, OSError):
            log.critical("stopping because of a bug: %s; report it with the lines below", message, exc_info=error)
            bugs.append(error)
            stop.set()
        elif complaints.allows((message, str(error)), clock()):
            todo = "if this persists, raise the node's memory and open file limits (MemoryMax, LimitNOFILE)"
            log.warning("event loop: %s%s; %s", message, "" if error is None else f" ({error})", todo)

    asyncio.get_running_loop().set_exception_handler(handle)


@contextlib.asynccontextmanager
async def running_node(
    config: Config, outside: Environment, reread: Callable[[], Config]
) -> AsyncIterator[RunningNode]:
    """Build a node: first the services, then the core, then the dispatcher."""
    clock = outside.clock
    identity = NodeIdentity.load(config.identity, config.node)
    async with contextlib.AsyncExitStack() as stack:
        models, updates = ModelStore(config.state / "models"), UpdateStore(config.state / "update")
        judgements = EvaluationStore(config.state / "judgements")
        folder, largest = config.state, config.max_message_bytes
        trainer = await stack.enter_async_context(
            outside.trainer(models, updates, judgements, state=folder, most_bytes=largest, clock=clock)
        )
        suite = config.envelopes.seal
        pool = stack.enter_context(outside.keys(config.envelopes.pool, config.envelopes.rsa_bits, suite))
        participant_work = ParticipantJobs(
            trainer,
            models,
            updates,
            pool,
            outside.random.randbytes,
            judgements=judgements,
            encoder=UpdateEncoder(models, ResidualStore(config.state / "update")),
            wallet=Wallet(seed(config.state / "tokens.seed")),
            suite=suite,
        )
        callbacks = DispatcherProxy()
        aggregator = _worker(stack, outside.worker, "aggregator")
        errands = Executor(aggregator, clock)
        credentials = Credentials(
            config.identity, identity, config.state / "trust.pem", errands, changed=lambda: _trust(shells)
        )
        spool = _spool(config.state / "arriving")
        mesh = outside.mesh(
            config.node,
            config.cluster.members,
            credentials.identity,
            max_message_bytes=config.max_message_bytes,
            on_message=callbacks.on_message,
            wants=callbacks.wants,
            spool=spool,
            cluster=config.cluster.name,
            clock=clock,
        )
        signatures = ConsensusSigner(
            lambda: credentials.identity,
            lambda: credentials.trust,
            config.cluster.name,
            config.state / "certificates.pem",
        )
        consensus = _engine(config, outside, callbacks, mesh.lanes, signatures)
        shells = Services(
            consensus=consensus,
            mesh=mesh,
            credentials=credentials,
            signatures=signatures,
            verifier=StatementVerifier(credentials.trust, config.cluster.name, config.cluster.members, outside.wall),
            models=models,
            participant=_worker(stack, outside.worker, "participant"),
            participant_work=participant_work,
            aggregator=aggregator,
            aggregator_work=AggregatorJobs(
                models,
                pool,
                outside.random.randbytes,
                folder=config.state / "collected",
                suite=suite,
            ),
            sums=SecAggJobs(models, updates, spool, suite),
            locks=ShareStore(config.state / "locks"),
            evidence=EvidenceStore(config.state / "evidence"),
            trainer=trainer,
            random=outside.random.randbytes,
            clock=clock,
            wall=outside.wall,
            hours=TrainingHours(config.trainer.hours, lambda: outside.wall().astimezone().replace(tzinfo=None)),
        )
        stack.callback(participant_work.give_up)
        await stack.enter_async_context(mesh)
        await stack.enter_async_context(consensus)
        # Do not await until ``callbacks.target`` is set: consensus starts calling back as soon as the loop runs.
        core = NodeCore(
            node=config.node,
            cluster=config.cluster.name,
            members=frozenset(config.cluster.members),
            model_bytes=models.longest,
            models=config.models,
            accepts_all=config.studies.accept == "all",
            consensus=config.consensus,
            key_rounds=config.envelopes.key_rounds,
            term=consensus.status().term,
            kept=_finished_update(updates),
            stored=models.digests(),
            now=clock(),
            joins=config.cluster.join,
        )
        elections = Elections(config.node)
        stack.push_async_callback(errands.close)
        outbound = EnvelopeSender(core, shells, errands, outside.random)
        conductor = callbacks.target = Dispatcher(core, shells, errands, elections, outbound, cluster=config.cluster)
        starting = StudyStarter(core, shells, errands, conductor, config.studies.first)
        stack.callback(starting.close)
        yield RunningNode(
            config,
            core=core,
            shells=shells,
            conductor=conductor,
            starting=starting,
            faults=errands.faults,
            elections=elections,
            pool=pool,
            reread=reread,
        )


def _trust(shells: Services) -> None:
    """Apply a new identity or CRL to all services, and broadcast the CRLs to the peers."""
    credentials, mesh = shells.credentials, shells.mesh
    mesh.set_identity(credentials.identity, credentials.trust.revoked)
    shells.verifier.set_trust(credentials.trust)
    shells.consensus.introduce()
    for peer, serial in mesh.serials.items():
        if serial in credentials.trust.revoked:
            todo = f"issue a new one, or remove the node: p2pfl-node member remove {peer}"
            log.warning(
                "the certificate of %s is revoked, so all nodes reject it; %s", peer, todo, extra={"peer": peer}
            )
    for news in credentials.revocations():
        mesh.broadcast(news)


def _engine(
    config: Config, outside: Environment, callbacks: DispatcherProxy, lanes: Transport, signatures: ConsensusSigner
) -> ConsensusEngine:
    if config.consensus.engine == "raftos":
        return RaftosEngine(
            me=config.node,
            cluster=config.cluster,
            settings=config.consensus,
            folder=config.state / "raftos",
            clock=outside.clock,
            application=callbacks,
        )
    return ConsensusDriver(
        me=config.node,
        cluster=config.cluster,
        settings=config.consensus,
        folder=config.state / "consensus",
        random=outside.random,
        clock=outside.clock,
        application=callbacks,
        lanes=lanes,
        signatures=signatures,
        joins=config.cluster.join,
    )


def _spool(folder: Path) -> Callable[[], SpoolFile]:
    open_folder(folder)
    return functools.partial(SpoolFile, folder)


def _worker(stack: contextlib.AsyncExitStack, make: MakeWorker, name: str) -> Worker:
    worker = make(name)

    async def close() -> None:
        if not await worker.close(CLOSE_WITHIN_S):
            log.info("the %s thread did not stop within %g s", name, CLOSE_WITHIN_S)

    stack.push_async_callback(close)
    return worker


def _finished_update(updates: UpdateStore) -> FinishedUpdate | None:
    """Load the pending update's metadata. A corrupt update is logged and ignored."""
    record = updates.get()
    if isinstance(record, Absent):
        if record.damaged:
            log.warning("%s", record.reason)
        return None
    return finished(record)
