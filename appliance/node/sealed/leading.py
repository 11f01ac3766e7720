"""The leader's side of a sealed round: its keys, the members' tokens, and the updates that were opened."""

import functools
from typing import assert_never

from appliance.exchange.sealed import actions as do
from appliance.node.core import NodeCore
from appliance.node.errands import Executor
from appliance.node.lost_models import look_for
from appliance.node.outlets import CarryOut, ignore
from appliance.node.sealed.outbound import EnvelopeSender
from appliance.node.shells import Services
from appliance.rounds.agenda import RoundPlan
from appliance.words.errors import RemoteError
from appliance.words.ids import Monotonic, NodeName, Term
from appliance.words.messages import TokenRequest


class SealedAggregatorHandler:
    """Its methods run on the event loop."""

    def __init__(
        self, core: NodeCore, shells: Services, errands: Executor, outbound: EnvelopeSender, *, carry_out: CarryOut
    ) -> None:
        self._core = core
        self._shells = shells
        self._work = shells.aggregator_work
        self._errands = errands
        self._outbound = outbound
        self._carry_out = carry_out

    def opened(self, update: do.OpenedUpdate) -> None:
        """An envelope held an update."""
        # An update of an earlier round was sent twice, or by a node that was started again: only its author is told.
        if update.refusal and update.round >= self._core.studies.next_round:
            # Without the peer that delivered it: whose an update is must not be found in a log.
            self._errands.refused("an update", update.refusal)
        self._carry_out(self._core.aggregator.take(update, self._now()))

    def take(self, member: NodeName, wanted: TokenRequest) -> None:
        """A member asks for its token."""
        if member in self._core.aggregator.electorate.members:
            asked, of = do.TokenRequested(member, wanted.blinded), (wanted.term, wanted.round)
            self._carry_out(self._core.aggregator.take(asked, self._now(), of=of))

    def perform(self, action: do.StartCollecting | do.SignToken | do.CountUpdate | do.SendReceipt) -> None:
        """Carry out an action of the leader's side."""
        work = self._work
        match action:
            case do.StartCollecting(term, agenda):
                self._start(term, agenda)
            case do.SignToken(member, blinded):
                self._sign_token(member, blinded)
            case do.CountUpdate(handle):
                self._errands.on_aggregator(functools.partial(work.count, handle), ignore)
            case do.SendReceipt(handle, accepted, reason):
                answer = functools.partial(work.answer, handle, accepted=accepted, reason=reason)
                self._errands.on_aggregator(answer, self._outbound.broadcast)
            case _:
                assert_never(action)

    def _start(self, term: Term, agenda: RoundPlan) -> None:
        aggregator, round_ = self._core.aggregator, agenda.round

        def begun(token_key: bytes) -> None:
            self._carry_out(aggregator.take(do.TokenKeyMade(token_key), self._now(), of=(term, round_)))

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
                self._errands.refused(f"a token for {member}", error.reason)
            else:
                self._errands.failed("aggregation", error)

        sign = functools.partial(self._work.sign_token, member, blinded)
        self._errands.on_aggregator(sign, functools.partial(self._shells.mesh.send, member), failed)

    def _now(self) -> Monotonic:
        return self._shells.clock()
