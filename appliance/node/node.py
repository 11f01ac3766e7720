"""One running node: what its operator API asks of it, and its life from the first tick to the last."""

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Callable, Collection

import msgspec

from appliance.common.errors import DiskFullError, OperatorError, RemoteError
from appliance.common.ids import Digest, Monotonic, NodeName, StudyName, Term
from appliance.common.settings import Rounds
from appliance.common.study import Study
from appliance.config.config import Config
from appliance.config.reload import reloaded
from appliance.evidence.export import evidence_of
from appliance.exchange.interfaces import KeyPool
from appliance.node.core import NodeCore
from appliance.node.dispatcher import Dispatcher
from appliance.node.handlers.requests import members_view
from appliance.node.monitoring.history import Elections
from appliance.node.monitoring.log_events import ProblemLogger, SlowWaitLogger
from appliance.node.monitoring.peer_reports import condition_of
from appliance.node.monitoring.stall_detection import (
    AGGREGATOR_HANGS_AFTER_S,
    CONSENSUS_HANGS_AFTER_S,
    HangDetector,
    StallTimer,
    forsakes_leader,
)
from appliance.node.monitoring.status import (
    PeerWatch,
    lineage_view,
    round_of,
    status_of,
    study_views,
    summary,
    usual_waits_s,
    waits,
)
from appliance.node.services import Services
from appliance.node.study_start import StudyStarter
from appliance.operator.diagnostics import FirstSeenTracker
from appliance.operator.views import (
    DiskView,
    EventView,
    LineageEntry,
    MembersView,
    NetworkView,
    NodeView,
    ReloadedView,
    Status,
    StudyDetails,
    UpdateView,
)
from appliance.protocol.messages import NodeReport, ResignRequest, ShutdownNotice
from appliance.protocol.requests import RemoveMember, Request
from appliance.rounds.lineage import Lineage
from appliance.site.work import IdlePolicy
from appliance.storage.checksummed import Absent
from appliance.systemd.notify import Notifier

TICK_S = 0.1
LOOK_EVERY_S = 1.0
"""How often to look for problems, so that "since when" is right even if nobody asks for the status."""
RESIGN_WITHIN_S = 4.0

log = logging.getLogger(__name__)


class RunningNode:
    """One running node, as its operator API sees it."""

    def __init__(
        self,
        config: Config,
        *,
        core: NodeCore,
        shells: Services,
        conductor: Dispatcher,
        starting: StudyStarter,
        faults: dict[str, str],
        elections: Elections,
        pool: KeyPool,
        reread: Callable[[], Config],
    ) -> None:
        """``reread``: reads the configuration file again, and raises ConfigurationError."""
        self._reread = reread
        self._config = config
        self._core = core
        self._shells = shells
        self._conductor = conductor
        self._starting = starting
        self._faults = faults
        self._elections = elections
        self._pool = pool
        self._started = shells.clock()
        self._peers = PeerWatch(tuple(shells.mesh.peers), self._started)
        self._patience = SlowWaitLogger()
        self._since = FirstSeenTracker()
        self._news = ProblemLogger()
        self._overdue, self._overdue_s = StallTimer(self._started), 0.0
        self._forsaken: Term = 0
        self._next_look = self._started
        self._next_ping = self._started
        self._consensus_pulse = HangDetector(CONSENSUS_HANGS_AFTER_S, self._started)

    # --- what the operator API asks ----------------------------------------------------------------------------------

    def status(self) -> Status:
        """Return the state of the node now."""
        now, disk = self._shells.clock(), self._disk()
        status = status_of(
            self._core,
            self._peers,
            now=now,
            started=self._started,
            today=self._shells.wall(),
            expires_at=self._shells.credentials.identity.expires_at,
            authority_expires_at=self._shells.credentials.identity.authority_expires_at,
            turns=self._shells.consensus.status().turns,
            reply_keys_ready=self._pool.level,
            progress=self._shells.participant_work.progress,
            update=self._latest_update(),
            judgement=self._shells.participant_work.judgements.get(self._core.studies.latest or ""),
            network=self._network(),
            faults=self._all_faults,
            disk=disk,
            is_beginning=self._starting.is_beginning,
            cluster=self._config.cluster.name,
            engine=self._config.consensus.engine,
            nodes=self._machines(disk),
        )
        return msgspec.structs.replace(self._since.dated(status, now), overdue_s=self._overdue_s)

    def _condition(self, disk: DiskView | None) -> NodeReport:
        return condition_of(
            self._config.cluster.name,
            self._config.state,
            now=self._shells.wall(),
            certificate_ends=self._shells.credentials.identity.expires_at,
            disk=disk,
            missing=self._shells.trainer.standing().missing,
        )

    def _machines(self, disk: DiskView | None) -> dict[NodeName, NodeView]:
        return self._conductor.conditions.views(self._core.node, self._condition(disk), self.members())

    def _disk(self) -> DiskView | None:
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(self._config.state)
            return DiskView(usage.free, usage.total)
        return None

    @property
    def _all_faults(self) -> dict[str, str]:
        keys = {"keys": self._pool.fault} if self._pool.fault else {}
        return {**self._faults, **self._shells.consensus.faults, **self._conductor.signing.faults, **keys}

    def _latest_update(self) -> UpdateView | None:
        assignment, samples = self._shells.participant_work.latest or (None, 0)
        if assignment is None or assignment.quality is None:
            return None
        return UpdateView(assignment.order.round, samples, assignment.quality.accuracy, assignment.quality.loss)

    def _network(self) -> NetworkView:
        refused = {peer or "strangers": count for peer, count in self._shells.consensus.refused.items()}
        mesh = self._shells.mesh
        return NetworkView(mesh.unreachable, mesh.lost, refused, mesh.ways)

    def lineage(self, newest: int = 0, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's models, oldest first; None: of the study that trained last. ``newest``: how many, 0: all.

        Raises OperatorError if there is no such study.
        """
        judgement = self._shells.participant_work.judgements.get(study or self._core.studies.latest or "")
        return lineage_view(self._lineage_of(study), self._core.stored, newest, judgement)

    def _lineage_of(self, study: StudyName | None) -> Lineage:
        if study is None:
            return self._core.lineage
        found = self._core.studies.by_name.get(study)
        if found is None:
            raise OperatorError(f"there is no study {study[:100]}; see p2pfl-node study list")
        return found.lineage

    def studies(self) -> list[StudyDetails]:
        """Return all studies, in the order of their turns, with everything that is in them."""
        machines = self._machines(None)
        views = {view.name: view for view in study_views(self._core, self._peers, self._shells.wall(), machines)}
        return [
            StudyDetails(views[name], found.study, found.digest, found.by, found.at, found.first.columns)
            for name, found in self._core.studies.by_name.items()
        ]

    async def keep_model(self, content: bytes) -> Digest:
        """Make a model durable here, for a study that is to begin with it."""
        return await self._starting.keep(content)

    async def start_study(self, study: Study, initial: Digest | None) -> None:
        """Start a study in the whole cluster; ``initial``: the model with which it begins, if it names a file.

        Raises OperatorError.
        """
        self._require_membership()
        await self._starting.start(study, initial)

    async def ask(self, request: Request) -> None:
        """Have the leader carry out a request. Raises OperatorError."""
        self._require_membership()
        if isinstance(request, RemoveMember) and request.node not in self._shells.consensus.status().membership.names:
            # Refused here, because a leader takes the node for one that was removed just now.
            raise OperatorError(f"{request.node} is not a member of the cluster")
        await self._conductor.requests.ask(request)

    def _require_membership(self) -> None:
        if not self._core.is_member:
            raise OperatorError(f"{self._core.node} is not a member of the cluster; ask another node")

    def history(self) -> list[EventView]:
        """Return what happened lately, the newest last."""
        return self._conductor.history.events(self._core.studies.by_name.values())

    def elections(self) -> bytes:
        """Return the state changes seen, as a JSON array."""
        return self._elections.encode()

    async def model(self, study: StudyName | None = None) -> tuple[Digest, bytes] | None:
        """Return the best judged model, or else the newest one that this node holds; None before the first."""
        lineage = self._lineage_of(study)
        best = () if lineage.best is None else (lineage.best[0],)
        for committed in (*best, *reversed(lineage.models)):
            content = await asyncio.to_thread(self._shells.models.get, committed.digest)
            if not isinstance(content, Absent):
                return committed.digest, content
        return None

    async def model_of(self, which: str, study: StudyName | None = None) -> tuple[Digest, bytes]:
        """Return the committed model of a version or a digest. Raises OperatorError if it is not here."""
        lineage = self._lineage_of(study)
        # A longer number than any version is not valid, and takes long to read.
        model = lineage.at(int(which)) if which.isascii() and which.isdigit() and len(which) < 20 else None
        known = which in {model.digest for model in lineage.models}
        if model is None and not known:
            raise OperatorError(f"{which[:100]} is neither a version nor a digest of the lineage")
        digest = which if model is None else model.digest
        content = await asyncio.to_thread(self._shells.models.get, digest)
        if isinstance(content, Absent):
            raise OperatorError(f"the bytes of {which} are not on this node: p2pfl-node model list shows which are")
        return digest, content

    async def evidence(self, study: StudyName) -> bytes:
        """Return what shows an auditor how a study's models came about. Raises OperatorError if there is nothing."""
        found = self._core.studies.by_name.get(study)
        if found is None:
            raise OperatorError(f"there is no study {study[:100]}; see p2pfl-node study list")
        if self._config.consensus.engine == "raftos":
            raise OperatorError('there is no evidence: with consensus.engine = "raftos" nobody signs anything')
        lineage, sites, certificates = found.lineage.entries, dict(found.sites), self._shells.signatures.certificates

        def work() -> bytes:
            return evidence_of(
                found.study,
                lineage,
                sites,
                kept=self._shells.evidence.read(),
                certificates=certificates,
                cluster=self._config.cluster.name,
                started=(found.by, found.at),
            )

        return await asyncio.to_thread(work)

    def resign(self) -> str | None:
        """Ask the leader to hand over; return why that can't be asked, or None."""
        leader, term = self._core.leader, self._core.term
        if leader is None or not self._core.is_member:
            return "there is no leader now"
        if not self._has_heirs:
            return "the cluster has one node: there is nobody to hand over to"
        if leader == self._core.node:
            self._conductor.resign()
        else:
            self._shells.mesh.send(leader, ResignRequest(term))
        return None

    def reload(self) -> ReloadedView:
        """Read the configuration file again, and apply what can change while the node runs.

        Raises:
            OperatorError: the file can't be used; the configuration in force stays.
        """
        try:
            found = reloaded(self._config, self._reread())
        except OperatorError as error:
            log.error("reload: %s; the configuration in force stays: mend the file, and reload again", error)
            raise
        self._config = found.config
        self._shells.hours.set(found.config.trainer.hours)
        logging.getLogger().setLevel(found.config.logging.level.upper())
        for change in found.applied:
            log.info("reload: %s", change)
        for key in found.at_restart:
            log.warning("reload: %s differs in the file: restart the node to use it", key)
        if not found.applied and not found.at_restart:
            log.info("reload: nothing has changed")
        return ReloadedView(found.applied, found.at_restart)

    def hang_up(self) -> None:
        """SIGHUP: reload; a file that can't be used is only logged."""
        with contextlib.suppress(OperatorError):
            self.reload()

    def log_fields(self) -> dict[str, object]:
        """Return what this node does now, for the fields of the journal's entries."""
        core = self._core
        return {"node": core.node, "role": core.role.value, "term": core.term, "round": round_of(core)}

    def revoke(self, content: bytes) -> None:
        """Take in the authority's newest revocation list, and tell the peers. Raises OperatorError."""
        try:
            if not self._shells.credentials.take_list(content):
                raise OperatorError("this node knows this revocation list, or a newer one")
        except RemoteError as error:
            raise OperatorError(error.reason) from None

    def members(self) -> MembersView:
        """Return the nodes of the cluster, as far as this node knows that to be committed."""
        membership = self._shells.consensus.status().membership
        view = members_view(membership, self._config.cluster)
        removals = self._core.studies.removals
        return msgspec.structs.replace(view, removals=dict(removals), askers_needed=membership.liars + 1)

    @property
    def _has_heirs(self) -> bool:
        """Whether anybody else votes, and so can lead."""
        return bool(self._shells.consensus.status().membership.voters.keys() - {self._core.node})

    # --- its life ----------------------------------------------------------------------------------------------------

    async def serve(self, stop: asyncio.Event, notifier: Notifier) -> None:
        """Tick until ``stop`` is set, then hand over leadership.

        Raises:
            StateError: the consensus log can't be written any more.
        """
        consensus = asyncio.ensure_future(self._shells.consensus.wait())
        stopped = asyncio.ensure_future(stop.wait())
        try:
            while not stopped.done() and not consensus.done():
                self._tick(notifier)
                await asyncio.wait((stopped, consensus), timeout=TICK_S, return_when=asyncio.FIRST_COMPLETED)
            if consensus.done():
                consensus.result()  # raises before systemd is told of a stop: it would end a node that waits for space
            notifier.stopping()
            await self._hand_over()
            self._shells.mesh.broadcast(ShutdownNotice("stopped"))
        except DiskFullError:
            self._shells.mesh.broadcast(ShutdownNotice("disk"))
            raise
        finally:
            stopped.cancel()
            consensus.cancel()

    def _tick(self, notifier: Notifier) -> None:
        now = self._shells.clock()
        self._peers.set_peers(self._shells.mesh.peers, now)
        came, went = self._peers.observe(self._shells.consensus.live_peers(), now)
        for peer in sorted(came):
            log.debug("%s is up", peer, extra={"peer": peer})
        for peer in sorted(went):
            log.debug("%s is down", peer, extra={"peer": peer})
        self._conductor.tick()
        self._starting.tick()
        usual = usual_waits_s(self._core)
        for line in self._patience.lines(waits(self._core, self._peers, now), usual, now):
            log.info("%s", line)
        self._tell_condition(came, now)
        if now >= self._next_look:
            self._next_look = Monotonic(now + LOOK_EVERY_S)
            self._look(now)
        notifier.status("; ".join([summary(self._core, self._peers), *self._all_faults.values()]))
        if notifier.watchdog_interval_s is not None and now >= self._next_ping and self._goes_on(now):
            notifier.alive()
            self._next_ping = Monotonic(now + notifier.watchdog_interval_s)

    def _tell_condition(self, came: Collection[NodeName], now: Monotonic) -> None:
        mesh = self._shells.mesh
        if came or now >= self._next_look:
            mine = self._condition(self._disk())
            if audience := self._conductor.conditions.audience(mine, mesh.peers, came, now):
                mesh.broadcast(mine, to=audience)

    def _look(self, now: Monotonic) -> None:
        self._shells.trainer.spare = self._spare_time(now)
        status, study = self.status(), self._core.present_study
        rounds = Rounds() if study is None else study.rounds
        self._overdue_s = self._overdue.observe(status, rounds, now)
        if forsakes_leader(status, rounds, self._overdue_s):
            self._forsake_leader()
        elif self._forsaken and self._overdue_s == 0:
            self._forsaken = 0
            self._shells.consensus.restore_lease()
        for line in self._news.lines(status):
            about = {"peer": line.node} if line.node else {}
            log.log(line.level, "%s%s", line.text, line.more, extra={"is_news": True, **about})
            self._conductor.history.add(status.at, line.text)

    def _forsake_leader(self) -> None:
        """Stop protecting the leader. If enough nodes do, they elect another one."""
        self._shells.consensus.forsake()
        if self._forsaken != self._core.term:
            self._forsaken = self._core.term
            text = "no round has ended under %s for too long: the others may elect another leader"
            log.warning(text, self._core.leader)

    def _spare_time(self, now: Monotonic) -> IdlePolicy:
        """Without a leader, this node may not know the newest studies yet."""
        studies = self._core.studies.by_name
        return IdlePolicy(
            may_train=self._shells.hours.closed(now) is None,
            is_idle=not any(found.state == "open" for found in studies.values()),
            studies=None if self._core.leader is None else {name: found.digest for name, found in studies.items()},
        )

    def _goes_on(self, now: Monotonic) -> bool:
        """Tell whether consensus and both threads go on. The event loop does, as it calls this."""
        participant, aggregator = self._shells.participant, self._shells.aggregator
        agrees = self._consensus_pulse.moves(self._shells.consensus.ticks, now)
        aggregates = aggregator.busy_s < AGGREGATOR_HANGS_AFTER_S
        return agrees and aggregates and participant.is_alive and aggregator.is_alive

    async def _hand_over(self) -> None:
        """Resign if this node leads: finish a commit under way, leave an open round to the next leader."""
        if not self._core.is_leading or not self._has_heirs:
            return
        log.info("stopping: handing over leadership")
        self._conductor.resign()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RESIGN_WITHIN_S):
                while self._core.is_leading:
                    self._conductor.tick()
                    await asyncio.sleep(TICK_S / 4)
