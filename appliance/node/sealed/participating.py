"""A site's side of a sealed round: its token, and its update on the way to the leader."""

import functools
from typing import assert_never

from appliance.exchange.sealed.actions import Deliver, RequestToken, TokenReceived
from appliance.node.core import NodeCore
from appliance.node.errands import Executor
from appliance.node.lost_models import look_for
from appliance.node.outlets import CarryOut
from appliance.node.sealed.outbound import EnvelopeSender
from appliance.node.shells import Services
from appliance.storage.checked import Absent
from appliance.words.errors import RemoteError
from appliance.words.ids import Monotonic, NodeName
from appliance.words.messages import EnvelopeMessage, TokenReply


class SealedParticipantHandler:
    """Its methods run on the event loop."""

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
        """Carry out an action of the participant's side."""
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
        """The leader has signed this node's token."""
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
        """Seal the update, if there is a key; the core asks again once the leader has announced one."""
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
        """The leader may have a kind of key that this node does not allow, or the base model may be damaged."""
        self._errands.failed("envelopes", error)
        opening = self._core.participant.opening
        if opening is not None:
            look_for(opening.base, self._core, self._shells)

    def _now(self) -> Monotonic:
        return self._shells.clock()
