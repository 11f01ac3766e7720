"""Routes events from consensus and the mesh to the core, and the core's actions, in order, to the handlers."""

import functools
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import assert_never

from appliance.common.absence import REASONS
from appliance.common.buffers import NOTHING
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Term, Version
from appliance.common.log_throttle import Throttle
from appliance.common.settings import Cluster, Member
from appliance.crypto.envelope.header import parse_header
from appliance.exchange.aggregator_jobs import ForAnExchange
from appliance.exchange.sealed.actions import (
    CountUpdate,
    Deliver,
    RequestToken,
    SendReceipt,
    SignToken,
    StartCollecting,
)
from appliance.mesh.headers import MessageHeaders
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.aggregator import AggregatorHandler
from appliance.node.handlers.base import ignore
from appliance.node.handlers.entry_validation import ValidationHandler
from appliance.node.handlers.participant import ParticipantHandler
from appliance.node.handlers.protocol_upgrade import ProtocolUpgradeHandler
from appliance.node.handlers.requests import RequestHandler, belongs
from appliance.node.handlers.sealed import EnvelopeSender, SealedAggregatorHandler, SealedParticipantHandler
from appliance.node.handlers.secagg_aggregator import SecAggAggregatorHandler
from appliance.node.handlers.secagg_participant import SecAggParticipantHandler
from appliance.node.monitoring.history import Elections, History
from appliance.node.monitoring.log_events import LeaderChangeLogger, say_committed
from appliance.node.monitoring.peer_reports import PeerReports, PeerVersions, check_twins
from appliance.node.services import Services
from appliance.protocol.base import wire_tag
from appliance.protocol.messages import (
    DirectModelRequest,
    EnvelopeMessage,
    ExchangeMessage,
    ForwardedReply,
    ForwardedRequest,
    LeaderStatement,
    MeshMessage,
    ModelStoredAck,
    NodeReport,
    Participation,
    RelayedEnvelope,
    ResignRequest,
    Revocations,
    ShutdownNotice,
    SignedStatement,
    SnapshotReply,
    SnapshotRequest,
    TokenReply,
    TokenRequest,
    UpdateReady,
    UpgradeSigned,
    UpgradeWanted,
)
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    Cohort,
    MaskedUpdate,
    MaskedUpdateAck,
    SeedShare,
    SelfMaskSeeds,
    SharesMissing,
    SharesStored,
    UnmaskShares,
)
from appliance.raft.fault_detection import Equivocation
from appliance.raft.hard_state import VoterHistory
from appliance.raft.messages import Entry
from appliance.raft.ready import CertifiedEntries, Role
from appliance.rounds.actions import (
    Action,
    Aggregate,
    ExchangeAction,
    FetchModel,
    LogMessage,
    ParticipatingAction,
    RemoveModels,
    SubmitRequest,
)
from appliance.rounds.participant_state import TrainerStatus

RESIGN_EVERY_S = 300.0
"""Minimum time between two resignations requested by the same peer."""

log = logging.getLogger(__name__)


class Dispatcher:
    """Connects the core to its handlers. Runs on the event loop; blocking jobs go to the workers or the thread pool."""

    def __init__(
        self,
        core: NodeCore,
        shells: Services,
        errands: Executor,
        elections: Elections,
        outbound: EnvelopeSender,
        *,
        cluster: Cluster,
    ) -> None:
        self._core = core
        self._shells = shells
        self._errands = errands
        self._elections = elections
        self._outbound = outbound
        self._resigned_for = Throttle(RESIGN_EVERY_S)
        self._succession = LeaderChangeLogger(core.period_s)
        self._leading = AggregatorHandler(
            core, shells, errands, outbound, carry_out=self._do, hear=self._on_statement, pass_on=self._on_opened
        )
        self._participating = ParticipantHandler(core, shells, errands, outbound, carry_out=self._do)
        self._sealed_leading = SealedAggregatorHandler(core, shells, errands, outbound, carry_out=self._do)
        self._sealed_participating = SealedParticipantHandler(core, shells, errands, outbound, carry_out=self._do)
        self._sums = SecAggParticipantHandler(core, shells, errands, carry_out=self._do, opened_one=self._advance_sums)
        self._adding = SecAggAggregatorHandler(core, shells, errands, self._sums, carry_out=self._do)
        self.conditions = PeerReports()
        self.protocols = PeerVersions(core, shells.mesh, self.conditions)
        self.signing = ValidationHandler(core, shells, errands, cluster, self._sums, fetch=self._fetch)
        self.upgrade = ProtocolUpgradeHandler(core, shells, errands, cluster, self.signing.may_propose)
        self.requests = RequestHandler(
            core,
            shells,
            errands,
            cluster,
            protocols=self.protocols,
            roll_back=self.roll_back,
            signing=self.signing,
            upgrade=self.upgrade,
        )
        self.history = History()
        self._standing = TrainerStatus()
        self._check_hours()  # before any event can start training

    # --- events ------------------------------------------------------------------------------------------------------

    def on_role(self, role: Role, term: Term, leader: NodeName | None) -> None:
        """Consensus callback: the role, the term or the known leader has changed."""
        at = self._shells.wall().timestamp()
        if (term, leader) != (self._core.term, self._core.leader) and leader is not None:
            line = self._succession.line(term, leader, self._now())
            log.info("%s", line, extra={"term": term})
            self.history.add(at, line)
        self._elections.observe(role.value, term, leader, at)
        was_leading = self._core.is_leading
        self._do(self._core.role_changed(role, term, leader, self._now()))
        if was_leading and not self._core.is_leading:
            self._leading.end()

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Consensus callback: apply committed entries."""
        before = self._core.lineage.head
        actions = self._core.entries_committed(entries, self._now())
        head = self._core.lineage.head
        if head is not None and head is not before:
            self._participating.lineage_went_on()
            self._errands.mended("aggregation")  # a round has completed, under whichever leader
            say_committed(self._core.lineage)
        self._shells.mesh.level = self._core.studies.protocol
        self.upgrade.found()
        self._do(actions)
        self._advance_sums()

    def on_shown(self, stretch: CertifiedEntries, roll: VoterHistory) -> None:
        """Consensus callback: store committed entries and their certificate as audit evidence."""
        self._shells.evidence.add(stretch, roll)
        self._errands.aside(self._shells.evidence.write, ignore)

    def on_contradiction(self, found: Equivocation) -> None:
        """Consensus callback: store two conflicting signed statements as evidence of equivocation."""
        self._shells.evidence.accuse(found.first, found.second)
        self._errands.aside(self._shells.evidence.write, ignore)

    def on_members(self, members: Mapping[NodeName, Member]) -> None:
        """Consensus callback: the membership has changed."""
        self.history.members(members.keys(), self._shells.wall().timestamp())
        self._shells.mesh.set_members(members)
        self._shells.verifier.set_members(members)
        # Learners do not count in rounds: they may not even be running.
        membership = self._shells.consensus.status().membership
        voters = frozenset(membership.voters) & members.keys()
        was_member, is_member = self._core.is_member, belongs(self._core.node, members, membership)
        self._do(self._core.members_changed(voters, self._now(), is_member=is_member, liars=membership.liars))
        if was_member and not is_member:
            log.warning("this node was removed from the cluster: stop it, or add it again")
        elif is_member and not was_member:
            log.info("this node has joined the cluster")

    def snapshot(self) -> bytes:
        """Consensus callback: serialize the state that results from all committed entries."""
        return self._core.snapshot()

    def restore(self, state: bytes) -> None:
        """Consensus callback: replace the state with a snapshot."""
        self._do(self._core.restore(state, self._now()))
        self._shells.mesh.level = self._core.studies.protocol
        head = self._core.lineage.head
        if head is not None:
            self._participating.lineage_went_on()
            log.info("restored a snapshot at round %d, version %d", head.round, head.version)

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        """Consensus callback: request a snapshot, because the leader has compacted entries that this node lacks."""
        log.info("requesting a consensus snapshot from %s: this node is far behind", ", ".join(nodes))
        for node in nodes:
            self._shells.mesh.send(node, SnapshotRequest(self._core.term))

    def wants(self, _: NodeName, label: MessageHeaders) -> str | None:
        """Mesh callback: return a reason to skip a message, based on its headers, or None to receive it.

        Envelopes for other nodes and statements from other terms are thus neither buffered nor decrypted.
        """
        if label.key_id is not None:
            is_for_leader = label.type == wire_tag(RelayedEnvelope) and label.key_id == self._outbound.leader_key_id
            return None if is_for_leader or self._opens(label.key_id) else "an envelope for another key"
        if label.type == wire_tag(MaskedUpdate) and not self._core.is_leading:
            return "a masked update for another leader"
        if label.term not in {None, self._core.term}:
            return f"a statement of term {label.term}"
        return None

    def _opens(self, key_id: bytes) -> bool:
        return key_id == self._core.aggregator.key_id or self._participating.awaits(key_id)

    def on_message(self, peer: NodeName, message: MeshMessage) -> None:
        """Mesh callback: handle a message from an authenticated peer.

        Raises:
            RemoteError: the message violates the protocol. The mesh rejects it and logs that once.
        """
        if not isinstance(message, ShutdownNotice):
            self._core.aggregator.electorate.left_because.pop(peer, None)  # it may be back before it was seen as down
        match message:
            case SignedStatement():
                _, statement = self._shells.verifier.verify(message)
                self._check_claim(peer, statement)
                self._on_statement(statement, message.body)
            case EnvelopeMessage():
                self._on_sealed(peer, message.envelope)
            case RelayedEnvelope():
                self._outbound.hand_on(message)
            case ModelStoredAck() | Participation() | UpdateReady():
                self._do(self._core.aggregator.told(peer, message, self._now()))
            case DirectModelRequest():
                self._on_model_wanted(peer, message)
            case SnapshotRequest() | SnapshotReply():
                self._tell_consensus(peer, message)
            case ForwardedRequest() | ForwardedReply():
                self.requests.take(peer, message)
            case UpgradeWanted() | UpgradeSigned():
                self.upgrade.on_message(peer, message)
            case Revocations() | ShutdownNotice() | NodeReport():
                self._take_news(peer, message)
            case ResignRequest():
                self._resign_for(peer, message.term)
            case _:
                self._on_exchange(peer, message)

    def _on_exchange(self, peer: NodeName, message: ExchangeMessage) -> None:
        """Route a message that is specific to the sealed exchange or to secure aggregation."""
        match message:
            case TokenRequest():
                self._sealed_leading.take(peer, message)
            case TokenReply():
                self._sealed_participating.take(peer, message)
            case MaskedUpdate():
                self._adding.take(peer, message)
            case SharesStored() | SharesMissing():
                self._adding.told(peer, message)
            case AdvertiseKeys() | SeedShare() | MaskedUpdateAck() | SelfMaskSeeds():
                self._sums.take(peer, message)
            case _:
                assert_never(message)

    def _resign_for(self, peer: NodeName, term: Term) -> None:
        """Resign at a peer's request. Rate-limited, or a peer could block all rounds by asking every leader."""
        if term != self._core.term or not self._core.is_leading:
            return
        if self._resigned_for.allows(peer, self._now()):
            log.info("%s asked this node to resign", peer, extra={"peer": peer})
            self.resign()
        else:
            reason = f"it already asked in the last {RESIGN_EVERY_S / 60:g} minutes; run p2pfl-node resign on this node"
            self._errands.refused(f"a repeated resign request from {peer}", reason)

    def _take_news(self, peer: NodeName, message: Revocations | ShutdownNotice | NodeReport) -> None:
        if isinstance(message, NodeReport):
            self.conditions.take(peer, message, self._shells.wall())
            return
        if isinstance(message, ShutdownNotice):
            self._core.aggregator.electorate.left_because[peer] = message.reason
            log.info("%s is shutting down: %s", peer, REASONS[message.reason], extra={"peer": peer})
            return
        try:
            self._shells.credentials.take_list(message.content)
        except StateError as error:
            self._errands.failed("state", error)

    def _tell_consensus(self, peer: NodeName, message: SnapshotRequest | SnapshotReply) -> None:
        match message:
            case SnapshotRequest():
                content = self._shells.consensus.snapshot()
                if content is not None:
                    self._shells.mesh.send(peer, SnapshotReply(self._core.term, content))
            case SnapshotReply():
                self._shells.consensus.install(peer, message.snapshot)

    def tick(self) -> None:
        """Run the periodic work of the core and the handlers, and refresh the set of live peers."""
        now, live = self._now(), self._shells.consensus.live_peers()
        if self._shells.credentials.tick(now):
            for news in self._shells.credentials.revocations():
                self._shells.mesh.broadcast(news)
        self.upgrade.found()
        self.signing.tick()
        self.requests.tick()
        self._check_hours()
        self._check_trainer()
        check_twins(self._shells.mesh, self._errands)
        self._do(self._core.aggregator.live_changed(live, now))
        self._do(self._core.tick(now))
        self._participating.tick()
        self._advance_sums()

    def _on_opened(self, peer: NodeName, content: ForAnExchange) -> None:
        """Route the decrypted content of an envelope to the handler of its exchange."""
        if isinstance(content, UnmaskShares):
            self._adding.unlocked(peer, content)
        else:
            self._sealed_leading.opened(content)

    def _advance_sums(self) -> None:
        self._sums.advance()
        self._adding.advance()

    def _check_hours(self) -> None:
        now = self._now()
        self._do(self._core.participant.hours_changed(self._shells.hours.closed(now), now))

    def _check_trainer(self) -> None:
        """Track the availability of this site's trainer and the faults that it reports."""
        work, standing = self._shells.participant_work, self._shells.trainer.standing()
        if work.assignment is not None and work.assignment.problem:
            self._errands.failed("checkpoint", OperatorError(work.assignment.problem))
        else:
            self._errands.mended("checkpoint")
        if standing != self._standing:
            self._standing = standing
            for area in ("trainer", "task"):
                if standing.missing == area:
                    self._errands.failed(area, OperatorError(standing.reason))
                else:
                    self._errands.mended(area)
            self._do(self._core.trainer_changed(standing, self._now()))
        if standing.missing is not None:
            work.give_up()

    def model_stored(self, digest: Digest) -> None:
        """Tell the core that the initial model of a study that this node is starting is durably stored."""
        self._do(self._core.model_stored(digest, self._now()))

    def resign(self) -> None:
        """Transfer leadership at the next safe point, if this node is the leader."""
        self._do(self._core.resign(self._now()))

    def roll_back(self, version: Version, request: RequestId) -> None:
        """Start a rollback that an operator requested. Raises OperatorError if it is not possible."""
        self._do(self._core.roll_back(version, self._now(), request))

    # --- mesh messages -----------------------------------------------------------------------------------------------

    def _check_claim(self, peer: NodeName, statement: LeaderStatement) -> None:
        """Accept a statement only from its author. Signatures do not expire, so a peer could replay an old one.

        Also reject a node that claims another leader's term: each term has one leader (invariant 1).
        """
        if peer != statement.leader:
            raise RemoteError(f"statement: signed by {statement.leader} but replayed by {peer}")
        if statement.term == self._core.term and self._core.leader not in {None, statement.leader}:
            raise RemoteError(f"statement: {statement.leader} claims to lead a term that {self._core.leader} leads")

    def _on_statement(self, statement: LeaderStatement, body: memoryview = NOTHING) -> None:
        if isinstance(statement, Cohort):
            self._sums.heard(statement)
        self._participating.heard(statement, body)
        self._do(self._core.leader_said(statement, self._now(), with_body=bool(body)))

    def _on_sealed(self, peer: NodeName, envelope: memoryview) -> None:
        """Decrypt an envelope if it is for this node's leader key or for one of its outstanding reply keys."""
        key_id = parse_header(envelope).key_id
        if key_id == self._core.aggregator.key_id:
            self._leading.open(peer, envelope)
        elif self._participating.awaits(key_id):
            self._participating.open_answer(peer, envelope, key_id)

    def _on_model_wanted(self, peer: NodeName, wanted: DirectModelRequest) -> None:
        """Serve an unencrypted request for a stored model: from the leader, or any peer while no leader key exists."""
        has_key = self._core.participant.announcement is not None
        if (peer == self._core.leader or not has_key) and wanted.digest in self._core.stored:
            seal = functools.partial(self._shells.aggregator_work.supply, wanted, self._core.term)
            failed = functools.partial(self._errands.envelope_failed, peer)
            self._errands.aside(seal, functools.partial(self._outbound.answer, peer), failed)

    # --- action dispatch ---------------------------------------------------------------------------------------------

    def _fetch(self, digest: Digest) -> None:
        self._do([FetchModel(digest)])

    def _do(self, actions: Iterable[Action]) -> None:
        for action in actions:
            self._carry_out(action)

    def _carry_out(self, action: Action) -> None:
        if isinstance(action, LogMessage):
            log.log(logging.getLevelNamesMapping()[action.level.upper()], "%s", action.text)
            if action.at is not None:
                self.history.add(action.at, action.text)
        elif isinstance(action, SubmitRequest):
            self.requests.begin(action)
        elif isinstance(action, RemoveModels):
            self._shells.models.doom(action.digests)
            self._errands.aside(self._shells.models.sweep, ignore)
        elif isinstance(action, ExchangeAction):
            self._exchange(action)
        elif isinstance(action, ParticipatingAction):
            self._participating.perform(action)
        elif isinstance(action, Aggregate) and self._adding.has(action.round):
            self._adding.add_up(action)
        else:
            self._leading.perform(action)

    def _exchange(self, action: ExchangeAction) -> None:
        if isinstance(action, RequestToken | Deliver):
            self._sealed_participating.perform(action)
        elif isinstance(action, StartCollecting | SignToken | CountUpdate | SendReceipt):
            self._sealed_leading.perform(action)
        else:
            raise TypeError(f"no handler for {action}")

    def _now(self) -> Monotonic:
        return self._shells.clock()
