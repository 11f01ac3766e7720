"""Routes envelopes to the leader (Crowds) and replies back, according to the study's delivery mode."""

import asyncio
import functools
from random import Random

from appliance.cluster.crypto.envelope.header import EnvelopeKind, Header, parse_header
from appliance.cluster.crypto.envelope.padding import padded_length
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.federation.rounds.core import NodeCore
from appliance.federation.runtime.executor import Executor
from appliance.federation.runtime.service_interfaces import ConsensusEngine, Mesh
from appliance.federation.sealed.anonymous_routing import CrowdsRouter, ForwardToPeer, NextHop
from appliance.protocol.messages import EnvelopeMessage, RelayedEnvelope


class EnvelopeSender:
    """Sends this node's envelopes and forwards its peers' envelopes. Runs on the event loop.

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
        """The id of the leader's key; empty if no key is announced. Only envelopes for this key are forwarded."""
        announcement = self._core.participant.key_announcement
        return b"" if announcement is None else announcement.key_id

    def send_update(self, max_delay_s: float, sealed: EnvelopeMessage | None) -> None:
        """Send an update after a random delay of up to ``max_delay_s``, so that timing says little about its author."""
        if sealed is not None:
            delay_s = self._random.uniform(0.0, max_delay_s)
            self._executor.spawn(self._send_update(sealed, delay_s))

    async def _send_update(self, sealed: EnvelopeMessage, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if self._core.leader == self._core.node:
            self._mesh.send(self._core.node, sealed)
        elif self._is_for_leader(parse_header(sealed.envelope)):
            hop = self._router.first_hop(self._relays())
            self._route(sealed, hop)

    def forward(self, message: RelayedEnvelope) -> None:
        """Forward an envelope that a peer relayed to this node.

        An envelope for a previous leader is dropped; its author notices and encrypts the update again.

        Raises:
            RemoteError: the envelope is not an update for a leader, or has passed through this node too often.
        """
        header = parse_header(message.envelope)
        if header.kind is not EnvelopeKind.TO_LEADER:
            raise RemoteError("forwarded an envelope that is not addressed to the leader")
        min_update_bytes = padded_length(weights_bytes=1)
        if len(message.envelope) < min_update_bytes:
            raise RemoteError("forwarded an envelope that is not an update")

        sealed = EnvelopeMessage(message.envelope)
        if self._core.leader == self._core.node:
            self._mesh.send(self._core.node, sealed)  # this node became the leader after the peer chose it
        elif self._is_for_leader(header):
            hop = self._router.next_hop(header.salt, self._relays())
            if hop is None:
                raise RemoteError("forwarded the same envelope too often")
            self._route(sealed, hop)

    def broadcast(self, sealed: EnvelopeMessage | None) -> None:
        """Send an envelope to all nodes, including this one. Only its recipient can decrypt it."""
        if sealed is not None:
            self._mesh.broadcast(sealed)
            self._mesh.send(self._core.node, sealed)

    def _route(self, sealed: EnvelopeMessage, hop: NextHop, tried: frozenset[NodeName] = frozenset()) -> None:
        """Send an envelope to its next hop. ``tried`` holds the peers that were unreachable for this envelope."""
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
            hop = self._router.first_hop(self._relays() - tried)
            self._route(sealed, hop, tried)

    def _deliver(self, sealed: EnvelopeMessage) -> None:
        if not self._is_direct:
            self.broadcast(sealed)
        elif self._core.leader is not None:
            self._mesh.send(self._core.leader, sealed)

    def _relays(self) -> frozenset[NodeName]:
        """Return the candidate hops: all live members except the leader."""
        live_peers = self._consensus.live_peers() & frozenset(self._mesh.peers)
        relays = live_peers | {self._core.node}
        leader = self._core.leader
        if leader is not None:
            relays -= {leader}
        return relays

    def _is_for_leader(self, header: Header) -> bool:
        return header.key_id == self.leader_key_id
