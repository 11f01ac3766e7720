"""Executes the aggregator's actions while this node is the leader."""

import functools
import logging
from collections.abc import Callable
from typing import assert_never

import msgspec

from appliance.common.buffers import Content
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Monotonic, NodeName, Round, Term, short
from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.crypto.envelope.header import parse_header
from appliance.exchange.aggregator_jobs import ForAnExchange
from appliance.mesh.limits import DedupCache, KeyedRateLimiter
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.base import CarryOut, Hear, ignore, look_for
from appliance.node.handlers.sealed import EnvelopeSender
from appliance.node.services import Services
from appliance.protocol.messages import ModelProposal, ModelRequest, SignedStatement, encode
from appliance.protocol.versioning import fitted
from appliance.rounds import actions
from appliance.rounds.aggregator_state import AggregationResult

ENVELOPES_WAITING_PER_MEMBER = 4
"""Limit of the aggregator thread's queue, per member. More is treated as a flood; honest senders retry."""

ENVELOPES_REMEMBERED = 4096

MODELS_AT_ONCE, MODELS_PER_S = 4.0, 0.1
"""Rate limit on models served to a member, reset each round. An honest member needs one or two, and backs off."""

log = logging.getLogger(__name__)


class AggregatorHandler:
    """Decrypts envelopes, computes and proposes models, and signs leader statements. Runs on the event loop.

    Args:
        deliver_locally: delivers a broadcast statement to this node's own participant.
        on_exchange_message: receives decrypted messages that belong to an exchange protocol.
    """

    def __init__(
        self,
        core: NodeCore,
        shells: Services,
        errands: Executor,
        outbound: EnvelopeSender,
        *,
        carry_out: CarryOut,
        hear: Hear,
        pass_on: Callable[[NodeName, ForAnExchange], None],
    ) -> None:
        self._pass_on = pass_on
        self._sending_for: Round = 0
        self._seen = DedupCache(ENVELOPES_REMEMBERED)
        self._models_sent = KeyedRateLimiter(MODELS_PER_S, MODELS_AT_ONCE)
        self._core = core
        self._shells = shells
        self._work = shells.aggregator_work
        self._errands = errands
        self._carry_out = carry_out
        self._outbound = outbound
        self._hear = hear

    def end(self) -> None:
        """Drop the term's keys and sums after this node has lost leadership."""
        self._errands.on_aggregator(self._work.end, ignore)

    def open(self, peer: NodeName, envelope: memoryview) -> None:
        """Decrypt an envelope addressed to the leader. Raises RemoteError if the queue is full.

        Duplicates from the same peer are dropped: they follow a broken connection, or are meant to waste CPU time.
        """
        if self._shells.aggregator.backlog >= ENVELOPES_WAITING_PER_MEMBER * (len(self._shells.mesh.peers) + 1):
            raise RemoteError("too many envelopes are waiting to be decrypted")
        # Deduplicate per peer. Otherwise a peer could submit a salt first to get another peer's envelope dropped.
        if not self._seen.first(peer, peer.encode() + parse_header(envelope).salt):
            return
        self._errands.on_aggregator(
            functools.partial(self._work.open, envelope),
            functools.partial(self._opened, peer),
            functools.partial(self._not_opened, peer),
        )

    def _not_opened(self, peer: NodeName, error: Exception) -> None:
        """Report the error. If it is local, such as a full disk, fail the round: another leader may succeed."""
        self._errands.envelope_failed(peer, error)
        if not isinstance(error, RemoteError):
            open_now = self._core.term, self._core.studies.next_round
            self._carry_out(self._core.aggregator.aggregation_failed(*open_now, str(error), self._now()))

    def _opened(self, peer: NodeName, content: ForAnExchange | ModelRequest) -> None:
        if isinstance(content, ModelRequest):
            if self._sending_for != self._core.studies.next_round:
                self._sending_for = self._core.studies.next_round
                self._models_sent = KeyedRateLimiter(MODELS_PER_S, MODELS_AT_ONCE)
            if not self._models_sent.admits(peer, self._now()):
                self._errands.refused(f"a model request from {peer}", "too many requests in this round")
                return
            serve = functools.partial(self._work.serve, content)
            self._errands.on_aggregator(serve, functools.partial(self._outbound.answer, peer))
            return
        self._pass_on(peer, content)

    def perform(self, action: actions.LeadingAction) -> None:
        work = self._work
        match action:
            case actions.BroadcastStatement():
                self._say(action)
            case actions.MakeLeaderKey(term):
                key_ready = functools.partial(self._key_ready, term)
                self._errands.on_aggregator(functools.partial(work.begin, term), key_ready)
            case actions.Aggregate() | actions.RestoreModel():
                self._make_proposed(action)
            case actions.ObtainModel(digest, peer):
                log.debug("asking %s for the committed model %s", peer, short(digest), extra={"peer": peer})
                want = functools.partial(self._shells.participant_work.want_model, digest)
                self._errands.aside(want, functools.partial(self._shells.mesh.send, peer))
            case actions.Propose(model):
                self._errands.keep(self._propose(self._bound(model).stamped(self._shells.wall().timestamp())))
            case actions.ProposeSum(locked):
                self._errands.keep(self._propose(locked))
            case actions.HandOver():
                self._errands.keep(self._hand_over())
            case _:
                assert_never(action)

    def _say(self, action: actions.BroadcastStatement) -> None:
        """Sign and send a statement, with the proposed model attached if requested. The local copy is not signed."""
        statement = action.statement
        if not action.with_body or not isinstance(statement, ModelProposal):
            self._send_signed(action, b"")
            return
        if statement.kind == "sum":  # still masked, so it needs no encryption
            self._send_signed(action, self._shells.models.view(statement.digest))
            return
        seal = functools.partial(self._work.seal_proposed, statement.digest)
        self._errands.on_aggregator(seal, functools.partial(self._send_signed, action))

    def _send_signed(self, action: actions.BroadcastStatement, body: Content) -> None:
        statement = fitted(action.statement, self._shells.mesh.level)
        payload = encode(statement)
        identity = self._shells.credentials.identity
        signed = SignedStatement(payload, identity.certificate_der, identity.sign(payload), memoryview(body))
        if action.to is None:
            self._shells.mesh.broadcast(signed)
            self._hear(statement)
        else:
            self._shells.mesh.broadcast(signed, to=action.to)

    def _key_ready(self, term: Term, key: tuple[bytes, bytes]) -> None:
        self._carry_out(self._core.aggregator.key_ready(term, *key, self._now()))

    def _make_proposed(self, action: actions.Aggregate | actions.RestoreModel) -> None:
        aggregator, term, round_ = self._core.aggregator, action.term, action.round

        def done(made: AggregationResult) -> None:
            self._errands.mended("state")
            self._carry_out(self._core.model_stored(made.digest, self._now()))
            self._carry_out(aggregator.aggregated(term, round_, made, self._now()))

        def failed(error: Exception) -> None:
            self._errands.failed("aggregation", error)
            if isinstance(action, actions.RestoreModel):
                look_for(action.digest, self._core, self._shells)
            self._carry_out(aggregator.aggregation_failed(term, round_, str(error), self._now()))

        match action:
            case actions.Aggregate():
                self._errands.on_aggregator(self._work.aggregate, done, failed)
            case actions.RestoreModel(digest=former):
                self._errands.on_aggregator(functools.partial(self._work.bring_back, former), done, failed)

    def _bound(self, model: GlobalModel) -> GlobalModel:
        agenda = self._core.aggregator.agenda
        return model if agenda is None else msgspec.structs.replace(model, study_digest=agenda.study.digest)

    async def _propose(self, entry: GlobalModel | MaskedSum) -> None:
        content = msgspec.msgpack.encode(fitted(entry, self._shells.mesh.level))
        try:
            place = await self._shells.consensus.propose(content)
        except StateError:
            raise
        except OperatorError as error:
            self._carry_out(self._core.on_own_proposal_rejected(str(error), self._now()))
            return
        if place is None:
            self._carry_out(self._core.aggregator.proposal_refused(self._now()))

    async def _hand_over(self) -> None:
        if not await self._shells.consensus.resign():
            self._carry_out(self._core.hand_over_declined(self._now()))

    def _now(self) -> Monotonic:
        return self._shells.clock()
