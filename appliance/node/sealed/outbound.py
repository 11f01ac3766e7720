"""Envelopes on their way to the leader, along a stem, and answers on their way back, as the study's delivery says."""

import asyncio
import functools
from random import Random

from appliance.exchange.envelopes.format import EnvelopeKind, Header, parse_header
from appliance.exchange.envelopes.padding import padded_length
from appliance.exchange.sealed.stem import CrowdsRouter, ForwardToPeer, Way
from appliance.node.core import NodeCore
from appliance.node.errands import Executor
from appliance.node.shells import Services
from appliance.words.errors import RemoteError
from appliance.words.ids import NodeName
from appliance.words.messages import EnvelopeMessage, RelayedEnvelope


class EnvelopeSender:
    """Sends envelopes, this node's own and those that peers hand on. Its methods run on the event loop.

    Args:
        random: chooses ways and moments; unpredictable for others.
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
        """Whether an envelope goes to its recipient alone, as the study of the open round says."""
        study = self._core.present_study
        return study is None or study.delivery.mode == "direct"

    @property
    def leader_key_id(self) -> bytes:
        """The id of the leader's key: only envelopes for this key are passed on. Empty without a leader."""
        announcement = self._core.participant.announcement
        return b"" if announcement is None else announcement.key_id

    def send_update(self, within_s: float, sealed: EnvelopeMessage | None) -> None:
        """Send an update on its way at a random moment within a time, which says little about whose it is."""
        if sealed is not None:
            self._errands.keep(self._send_update(sealed, self._random.uniform(0.0, within_s)))

    async def _send_update(self, sealed: EnvelopeMessage, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if self._core.leader == self._core.node:
            self._shells.mesh.send(self._core.node, sealed)
        elif self._is_for_leader(parse_header(sealed.envelope)):
            self._go(sealed, self._stem.begin(self._relays()))

    def hand_on(self, message: RelayedEnvelope) -> None:
        """A peer handed an envelope on.

        An envelope for an earlier leader is dropped: its author notices, and seals it again.

        Raises:
            RemoteError: it is not for a leader, or was here too often.
        """
        header = parse_header(message.envelope)
        if header.kind is not EnvelopeKind.TO_LEADER:
            raise RemoteError("passes on an envelope that is not for the leader")
        if len(message.envelope) < padded_length(1):
            # A request for a model, which its author must send itself: the leader counts whose requests they are.
            raise RemoteError("passes on something that is not an update")
        sealed = EnvelopeMessage(message.envelope)
        if self._core.leader == self._core.node:
            self._shells.mesh.send(self._core.node, sealed)  # this node has become the leader since the peer chose it
        elif self._is_for_leader(header):
            way = self._stem.arrived(header.salt, self._relays())
            if way is None:
                raise RemoteError("passes on one envelope again and again")
            self._go(sealed, way)

    def send_request(self, sealed: EnvelopeMessage) -> None:
        """Send a request for a model. That a node lacks one is no secret, so the request takes the short way."""
        self._deliver(sealed)

    def answer(self, peer: NodeName, sealed: EnvelopeMessage | None) -> None:
        """Send a model to the peer that delivered the request for it; in ``broadcast``, to all."""
        if sealed is None:
            return
        if self._is_direct:
            self._shells.mesh.send(peer, sealed)
        else:
            self.broadcast(sealed)

    def broadcast(self, sealed: EnvelopeMessage | None) -> None:
        """Send an envelope to all nodes, this one too: only the node that it is for can open it."""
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
        """The chosen peer can't be reached, perhaps because it died just now: choose another one. Else the author would
        wait for the receipt in vain, and then for its turn to send again.
        """
        if self._is_for_leader(parse_header(sealed.envelope)):
            self._go(sealed, self._stem.begin(self._relays() - tried), tried)

    def _deliver(self, sealed: EnvelopeMessage) -> None:
        if not self._is_direct:
            self.broadcast(sealed)
        elif self._core.leader is not None:
            self._shells.mesh.send(self._core.leader, sealed)

    def _relays(self) -> frozenset[NodeName]:
        """Return the nodes that an envelope may go along: live members, without the leader."""
        live = self._shells.consensus.live_peers() & frozenset(self._shells.mesh.peers)
        return (live | {self._core.node}) - {self._core.leader or ""}

    def _is_for_leader(self, header: Header) -> bool:
        return header.key_id == self.leader_key_id
