"""Handlers for the ``sealed`` exchange, in which each update is encrypted to the leader and sent anonymously.

``EnvelopeSender`` routes envelopes to the leader (Crowds) and replies back, according to the study's delivery mode.
"""

import asyncio
import functools
from random import Random
from typing import assert_never

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.crypto.envelope.header import EnvelopeKind, Header, parse_header
from appliance.crypto.envelope.padding import padded_length
from appliance.exchange.sealed import actions
from appliance.exchange.sealed.actions import Deliver, RequestToken, TokenReceived
from appliance.exchange.sealed.anonymous_routing import CrowdsRouter, ForwardToPeer, Way
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.base import CarryOut, ignore, look_for
from appliance.node.services import Services
from appliance.protocol.messages import EnvelopeMessage, RelayedEnvelope, TokenReply, TokenRequest
from appliance.rounds.plan import RoundPlan
from appliance.storage.checksummed import Absent


class EnvelopeSender:
    """Sends this node's envelopes and forwards those of its peers. Runs on the event loop.

    Args:
        random: chooses routes and delays; must be unpredictable to other nodes.
    """

    def __init__(
        self,
        core: NodeCore,
        shells: Services,
        errands: Executor,
        random: Random,
    ) -> None:
        self._core = core
        self._shells = shells
        self._errands = errands
        self._random = random
        self._stem = CrowdsRouter(core.node, random)

    @property
    def _is_direct(self) -> bool:
        """Whether the current study sends envelopes only to their recipient, rather than by broadcast."""
        study = self._core.present_study
        return study is None or study.delivery.mode == "direct"

    @property
    def leader_key_id(self) -> bytes:
        """The id of the leader's key, or empty without one. Only envelopes for this key are forwarded."""
        announcement = self._core.participant.announcement
        return b"" if announcement is None else announcement.key_id

    def send_update(self, within_s: float, sealed: EnvelopeMessage | None) -> None:
        """Send an update after a random delay of up to ``max_delay_s``, so that timing says little about its author."""
        if sealed is not None:
            self._errands.keep(self._send_update(sealed, self._random.uniform(0.0, within_s)))

    async def _send_update(self, sealed: EnvelopeMessage, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if self._core.leader == self._core.node:
            self._shells.mesh.send(self._core.node, sealed)
        elif self._is_for_leader(parse_header(sealed.envelope)):
            self._go(sealed, self._stem.begin(self._relays()))

    def hand_on(self, message: RelayedEnvelope) -> None:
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
            self._shells.mesh.send(self._core.node, sealed)  # this node became the leader after the peer chose it
        elif self._is_for_leader(header):
            way = self._stem.arrived(header.salt, self._relays())
            if way is None:
                raise RemoteError("forwarded the same envelope too often")
            self._go(sealed, way)

    def send_request(self, sealed: EnvelopeMessage) -> None:
        """Send a model request without anonymous routing: it is no secret that a node lacks a model."""
        self._deliver(sealed)

    def answer(self, peer: NodeName, sealed: EnvelopeMessage | None) -> None:
        """Send a model to the peer that delivered the request, or to all nodes in ``broadcast`` mode."""
        if sealed is None:
            return
        if self._is_direct:
            self._shells.mesh.send(peer, sealed)
        else:
            self.broadcast(sealed)

    def broadcast(self, sealed: EnvelopeMessage | None) -> None:
        """Send an envelope to all nodes, including this one. Only its recipient can decrypt it."""
        if sealed is not None:
            self._shells.mesh.broadcast(sealed)
            self._shells.mesh.send(self._core.node, sealed)

    def _go(self, sealed: EnvelopeMessage, way: Way, tried: frozenset[NodeName] = frozenset()) -> None:
        if isinstance(way, ForwardToPeer):
            again = functools.partial(self._go_elsewhere, sealed, tried | {way.peer})
            self._shells.mesh.send(way.peer, RelayedEnvelope(sealed.envelope), again)
        else:
            self._deliver(sealed)

    def _go_elsewhere(self, sealed: EnvelopeMessage, tried: frozenset[NodeName]) -> None:
        """Choose another hop because the chosen peer is unreachable, for example after a crash.

        Otherwise the author would wait in vain for a receipt, and then for its next retry.
        """
        if self._is_for_leader(parse_header(sealed.envelope)):
            self._go(sealed, self._stem.begin(self._relays() - tried), tried)

    def _deliver(self, sealed: EnvelopeMessage) -> None:
        if not self._is_direct:
            self.broadcast(sealed)
        elif self._core.leader is not None:
            self._shells.mesh.send(self._core.leader, sealed)

    def _relays(self) -> frozenset[NodeName]:
        """Return the candidate hops: all live members except the leader."""
        live = self._shells.consensus.live_peers() & frozenset(self._shells.mesh.peers)
        return (live | {self._core.node}) - {self._core.leader or ""}

    def _is_for_leader(self, header: Header) -> bool:
        return header.key_id == self.leader_key_id


class SealedAggregatorHandler:
    """The aggregator's side of a sealed round: keys, blind tokens and decrypted updates. Runs on the event loop."""

    def __init__(
        self, core: NodeCore, shells: Services, errands: Executor, outbound: EnvelopeSender, *, carry_out: CarryOut
    ) -> None:
        self._core = core
        self._shells = shells
        self._work = shells.aggregator_work
        self._errands = errands
        self._outbound = outbound
        self._carry_out = carry_out

    def opened(self, update: actions.OpenedUpdate) -> None:
        """Pass a decrypted update to the aggregator."""
        # An update for a past round is a duplicate or comes from a restarted node, so only its author is told.
        if update.refusal and update.round >= self._core.studies.next_round:
            # Omit the delivering peer: the log must not reveal an update's author.
            self._errands.refused("an update", update.refusal)
        self._carry_out(self._core.aggregator.take(update, self._now()))

    def take(self, member: NodeName, wanted: TokenRequest) -> None:
        """Handle a member's request for a blind token."""
        if member in self._core.aggregator.electorate.members:
            asked, of = actions.TokenRequested(member, wanted.blinded), (wanted.term, wanted.round)
            self._carry_out(self._core.aggregator.take(asked, self._now(), of=of))

    def perform(
        self, action: actions.StartCollecting | actions.SignToken | actions.CountUpdate | actions.SendReceipt
    ) -> None:
        work = self._work
        match action:
            case actions.StartCollecting(term, agenda):
                self._start(term, agenda)
            case actions.SignToken(member, blinded):
                self._sign_token(member, blinded)
            case actions.CountUpdate(handle):
                self._errands.on_aggregator(functools.partial(work.count, handle), ignore)
            case actions.SendReceipt(handle, accepted, reason):
                answer = functools.partial(work.answer, handle, accepted=accepted, reason=reason)
                self._errands.on_aggregator(answer, self._outbound.broadcast)
            case _:
                assert_never(action)

    def _start(self, term: Term, agenda: RoundPlan) -> None:
        aggregator, round_ = self._core.aggregator, agenda.round

        def begun(token_key: bytes) -> None:
            self._carry_out(aggregator.take(actions.TokenKeyMade(token_key), self._now(), of=(term, round_)))

        def failed(error: Exception) -> None:
            self._errands.failed("aggregation", error)
            look_for(agenda.base, self._core, self._shells)
            self._carry_out(aggregator.aggregation_failed(term, round_, str(error), self._now()))

        what = (round_, agenda.base, agenda.study, agenda.first)
        start = functools.partial(self._work.start_round, *what, kind=agenda.kind)
        self._errands.on_aggregator(start, begun, failed)

    def _sign_token(self, member: NodeName, blinded: bytes) -> None:
        def failed(error: Exception) -> None:
            if isinstance(error, RemoteError):
                self._errands.refused(f"a token request from {member}", error.reason)
            else:
                self._errands.failed("aggregation", error)

        sign = functools.partial(self._work.sign_token, member, blinded)
        self._errands.on_aggregator(sign, functools.partial(self._shells.mesh.send, member), failed)

    def _now(self) -> Monotonic:
        return self._shells.clock()


class SealedParticipantHandler:
    """The participant's side of a sealed round: obtains a token and submits the update. Runs on the event loop."""

    def __init__(
        self, core: NodeCore, shells: Services, errands: Executor, outbound: EnvelopeSender, *, carry_out: CarryOut
    ) -> None:
        self._core = core
        self._shells = shells
        self._work = shells.participant_work
        self._errands = errands
        self._outbound = outbound
        self._carry_out = carry_out
        self._asked: RequestToken | None = None

    def perform(self, action: RequestToken | Deliver) -> None:
        match action:
            case RequestToken():
                self._asked = action
                ask = functools.partial(self._work.ask_token, action.term, action.round, action.token_key)
                self._errands.aside(ask, functools.partial(self._shells.mesh.send, action.leader), self._token_failed)
            case Deliver():
                self._deliver(action)
            case _:
                assert_never(action)

    def take(self, peer: NodeName, message: TokenReply) -> None:
        """Handle the leader's blind signature on this node's token."""
        asked = self._asked
        if peer != self._core.leader or asked is None or (asked.term, asked.round) != (message.term, message.round):
            return

        def taken(_: None) -> None:
            self._carry_out(self._core.participant.take(TokenReceived(asked.token_key), self._now()))

        take = functools.partial(self._work.take_token, asked.token_key, message.signature)
        self._errands.aside(take, taken, self._token_failed)

    def _token_failed(self, error: Exception) -> None:
        if isinstance(error, RemoteError):
            self._errands.refused("the leader's token", error.reason)
        else:
            self._errands.failed("state", error)

    def _deliver(self, action: Deliver) -> None:
        """Encrypt and send the update. Without a leader key, do nothing: the core retries once one is announced."""
        announcement = self._core.participant.announcement
        if announcement is not None:
            what = (action.update_id, announcement, action.token_key, action.encoding)
            seal = functools.partial(self._work.seal_update, *what)
            self._errands.aside(seal, functools.partial(self._update_sealed, action), self._not_sealed)

    def _update_sealed(self, action: Deliver, sealed: EnvelopeMessage | Absent | None) -> None:
        self._errands.mended("envelopes")
        if isinstance(sealed, Absent):
            lost = self._core.participant.update_lost(action.update_id, sealed.reason, self._now())
            self._carry_out(lost)
        else:
            self._outbound.send_update(action.within_s, sealed)

    def _not_sealed(self, error: Exception) -> None:
        """Report a fault: the leader may use a key type that this node does not allow, or the base model is corrupt."""
        self._errands.failed("envelopes", error)
        opening = self._core.participant.opening
        if opening is not None:
            look_for(opening.base, self._core, self._shells)

    def _now(self) -> Monotonic:
        return self._shells.clock()
