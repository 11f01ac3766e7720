"""Handlers for the ``sealed`` exchange, in which each update is encrypted to the leader and sent anonymously.

``EnvelopeSender`` routes envelopes to the leader (Crowds) and replies back, according to the study's delivery mode.
"""

import asyncio
import functools
from random import Random
from typing import assert_never

from appliance.cluster.crypto.envelope.header import EnvelopeKind, Header, parse_header
from appliance.cluster.crypto.envelope.padding import padded_length
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName, Term
from appliance.federation.rounds.core import NodeCore
from appliance.federation.runtime.callbacks import check_model_lost, ignore
from appliance.federation.runtime.executor import Executor
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.runtime.service_interfaces import ConsensusEngine, Mesh
from appliance.federation.sealed import actions
from appliance.federation.sealed.actions import RequestToken, SendUpdate, TokenReceived
from appliance.federation.sealed.aggregator_jobs import AggregatorJobs
from appliance.federation.sealed.anonymous_routing import CrowdsRouter, ForwardToPeer, NextHop
from appliance.federation.sealed.participant_jobs import ParticipantJobs
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import EnvelopeMessage, RelayedEnvelope, TokenReply, TokenRequest
from appliance.system.checksummed import Absent


class EnvelopeSender:
    """Sends this node's envelopes and forwards those of its peers. Runs on the event loop.

    Args:
        random: chooses routes and delays; must be unpredictable to other nodes.
    """

    def __init__(
        self,
        core: NodeCore,
        executor: Executor,
        random: Random,
        *,
        mesh: Mesh,
        consensus: ConsensusEngine,
    ) -> None:
        self._core = core
        self._mesh = mesh
        self._consensus = consensus
        self._executor = executor
        self._random = random
        self._router = CrowdsRouter(core.node, random)

    @property
    def _is_direct(self) -> bool:
        """Whether the current study sends envelopes only to their recipient, rather than by broadcast."""
        study = self._core.current_study
        return study is None or study.delivery.mode == "direct"

    @property
    def leader_key_id(self) -> bytes:
        """The id of the leader's key, or empty without one. Only envelopes for this key are forwarded."""
        announcement = self._core.participant.key_announcement
        return b"" if announcement is None else announcement.key_id

    def send_update(self, max_delay_s: float, sealed: EnvelopeMessage | None) -> None:
        """Send an update after a random delay of up to ``max_delay_s``, so that timing says little about its author."""
        if sealed is not None:
            self._executor.spawn(self._send_update(sealed, self._random.uniform(0.0, max_delay_s)))

    async def _send_update(self, sealed: EnvelopeMessage, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if self._core.leader == self._core.node:
            self._mesh.send(self._core.node, sealed)
        elif self._is_for_leader(parse_header(sealed.envelope)):
            self._route(sealed, self._router.first_hop(self._relays()))

    def forward(self, message: RelayedEnvelope) -> None:
        """Forward an envelope that a peer relayed to this node.

        An envelope for a previous leader is dropped; its author notices and encrypts the update again.

        Raises:
            RemoteError: it is not an update for a leader, or it has passed through this node too often.
        """
        header = parse_header(message.envelope)
        if header.kind is not EnvelopeKind.TO_LEADER:
            raise RemoteError("forwarded an envelope that is not addressed to the leader")
        if len(message.envelope) < padded_length(1):
            # A model request must come directly from its author, because the leader limits these requests per peer.
            raise RemoteError("forwarded an envelope that is not an update")
        sealed = EnvelopeMessage(message.envelope)
        if self._core.leader == self._core.node:
            self._mesh.send(self._core.node, sealed)  # this node became the leader after the peer chose it
        elif self._is_for_leader(header):
            hop = self._router.next_hop(header.salt, self._relays())
            if hop is None:
                raise RemoteError("forwarded the same envelope too often")
            self._route(sealed, hop)

    def send_request(self, sealed: EnvelopeMessage) -> None:
        """Send a model request without anonymous routing: it is no secret that a node lacks a model."""
        self._deliver(sealed)

    def send_reply(self, peer: NodeName, sealed: EnvelopeMessage | None) -> None:
        """Send a model to the peer that delivered the request, or to all nodes in ``broadcast`` mode."""
        if sealed is None:
            return
        if self._is_direct:
            self._mesh.send(peer, sealed)
        else:
            self.broadcast(sealed)

    def broadcast(self, sealed: EnvelopeMessage | None) -> None:
        """Send an envelope to all nodes, including this one. Only its recipient can decrypt it."""
        if sealed is not None:
            self._mesh.broadcast(sealed)
            self._mesh.send(self._core.node, sealed)

    def _route(self, sealed: EnvelopeMessage, hop: NextHop, tried: frozenset[NodeName] = frozenset()) -> None:
        if isinstance(hop, ForwardToPeer):
            reroute = functools.partial(self._reroute, sealed, tried | {hop.peer})
            self._mesh.send(hop.peer, RelayedEnvelope(sealed.envelope), reroute)
        else:
            self._deliver(sealed)

    def _reroute(self, sealed: EnvelopeMessage, tried: frozenset[NodeName]) -> None:
        """Choose another hop because the chosen peer is unreachable, for example after a crash.

        Otherwise the author would wait in vain for a receipt, and then for its next retry.
        """
        if self._is_for_leader(parse_header(sealed.envelope)):
            self._route(sealed, self._router.first_hop(self._relays() - tried), tried)

    def _deliver(self, sealed: EnvelopeMessage) -> None:
        if not self._is_direct:
            self.broadcast(sealed)
        elif self._core.leader is not None:
            self._mesh.send(self._core.leader, sealed)

    def _relays(self) -> frozenset[NodeName]:
        """Return the candidate hops: all live members except the leader."""
        live = self._consensus.live_peers() & frozenset(self._mesh.peers)
        return (live | {self._core.node}) - {self._core.leader or ""}

    def _is_for_leader(self, header: Header) -> bool:
        return header.key_id == self.leader_key_id


class SealedAggregatorHandler(Handler):
    """The aggregator's side of a sealed round: keys, blind tokens and decrypted updates. Runs on the event loop."""

    def __init__(self, context: Context, sender: EnvelopeSender, *, jobs: AggregatorJobs) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._sender = sender

    def on_update(self, update: actions.UpdateDecrypted) -> None:
        """Pass a decrypted update to the aggregator."""
        # An update for a past round is a duplicate or comes from a restarted node, so its rejection is not logged.
        if update.rejection and update.round >= self._core.studies.next_round:
            # Omit the delivering peer: the log must not reveal an update's author.
            self._executor.log_rejection("an update", update.rejection)
        self._dispatch(self._core.on_collector_event(update, self._clock()))

    def on_token_request(self, member: NodeName, request: TokenRequest) -> None:
        """Handle a member's request for a blind token."""
        if member in self._core.aggregator.membership.members:
            event, term_and_round = actions.TokenRequested(member, request.blinded), (request.term, request.round)
            self._dispatch(self._core.on_collector_event(event, self._clock(), for_round=term_and_round))

    def execute(
        self, action: actions.StartCollecting | actions.SignToken | actions.AddUpdate | actions.SendReceipt
    ) -> None:
        jobs = self._jobs
        match action:
            case actions.StartCollecting(term, plan):
                self._start_round(term, plan)
            case actions.SignToken(member, blinded):
                self._sign_token(member, blinded)
            case actions.AddUpdate(handle):
                self._executor.run_on_aggregator(functools.partial(jobs.add_update, handle), ignore)
            case actions.SendReceipt(handle, accepted, reason):
                seal_receipt = functools.partial(jobs.seal_receipt, handle, accepted=accepted, reason=reason)
                self._executor.run_on_aggregator(seal_receipt, self._sender.broadcast)
            case _:
                assert_never(action)

    def _start_round(self, term: Term, plan: RoundPlan) -> None:
        round_ = plan.round

        def on_started(token_key: bytes) -> None:
            self._dispatch(
                self._core.on_collector_event(
                    actions.TokenKeyCreated(token_key), self._clock(), for_round=(term, round_)
                )
            )

        def on_error(error: Exception) -> None:
            self._executor.report_fault("aggregation", error)
            check_model_lost(plan.base, self._core, self._models)
            self._dispatch(self._core.on_aggregation_failed(term, round_, str(error), self._clock()))

        args = (round_, plan.base, plan.study, plan.initial)
        start = functools.partial(self._jobs.start_round, *args, kind=plan.kind, protocol=plan.protocol)
        self._executor.run_on_aggregator(start, on_started, on_error)

    def _sign_token(self, member: NodeName, blinded: bytes) -> None:
        def on_error(error: Exception) -> None:
            if isinstance(error, RemoteError):
                self._executor.log_rejection(f"a token request from {member}", error.reason)
            else:
                self._executor.report_fault("aggregation", error)

        sign = functools.partial(self._jobs.sign_token, member, blinded)
        self._executor.run_on_aggregator(sign, functools.partial(self._mesh.send, member), on_error)


class SealedParticipantHandler(Handler):
    """The participant's side of a sealed round: obtains a token and submits the update. Runs on the event loop."""

    def __init__(self, context: Context, sender: EnvelopeSender, *, jobs: ParticipantJobs) -> None:
        super().__init__(context)
        self._jobs = jobs
        self._sender = sender
        self._token_request: RequestToken | None = None

    def execute(self, action: RequestToken | SendUpdate) -> None:
        match action:
            case RequestToken():
                self._token_request = action
                request_token = functools.partial(
                    self._jobs.build_token_request, action.term, action.round, action.token_key
                )
                self._executor.run_in_pool(
                    request_token, functools.partial(self._mesh.send, action.leader), self._on_token_failed
                )
            case SendUpdate():
                self._deliver(action)
            case _:
                assert_never(action)

    def on_token_reply(self, peer: NodeName, message: TokenReply) -> None:
        """Handle the leader's blind signature on this node's token."""
        request = self._token_request
        if (
            peer != self._core.leader
            or request is None
            or (request.term, request.round) != (message.term, message.round)
        ):
            return

        def on_done(_: None) -> None:
            self._dispatch(self._core.on_submitter_event(TokenReceived(request.token_key), self._clock()))

        unblind = functools.partial(self._jobs.finalize_token, request.token_key, message.signature)
        self._executor.run_in_pool(unblind, on_done, self._on_token_failed)

    def _on_token_failed(self, error: Exception) -> None:
        if isinstance(error, RemoteError):
            self._executor.log_rejection("the leader's token", error.reason)
        else:
            self._executor.report_fault("state", error)

    def _deliver(self, action: SendUpdate) -> None:
        """Encrypt and send the update. Without a leader key, do nothing: the core retries once one is announced."""
        announcement = self._core.participant.key_announcement
        if announcement is not None:
            args = (action.update_id, announcement, action.token_key, action.encoding)
            seal = functools.partial(self._jobs.seal_update, *args)
            self._executor.run_in_pool(seal, functools.partial(self._on_update_sealed, action), self._on_seal_failed)

    def _on_update_sealed(self, action: SendUpdate, sealed: EnvelopeMessage | Absent | None) -> None:
        self._executor.clear_fault("envelopes")
        if isinstance(sealed, Absent):
            lost = self._core.on_update_lost(action.update_id, sealed.reason, self._clock())
            self._dispatch(lost)
        else:
            self._sender.send_update(action.max_delay_s, sealed)

    def _on_seal_failed(self, error: Exception) -> None:
        """Report a fault: the leader may use a key type that this node does not allow, or the base model is corrupt."""
        self._executor.report_fault("envelopes", error)
        current_round = self._core.participant.round_announcement
        if current_round is not None:
            check_model_lost(current_round.base, self._core, self._models)
