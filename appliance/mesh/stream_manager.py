"""The transport for consensus messages: two streams to each peer."""

import asyncio
import secrets
import zlib
from collections.abc import Callable, Collection, Mapping

from appliance.common.ids import NodeName
from appliance.common.settings import Member
from appliance.mesh.dialer import Dialler, reason_of
from appliance.mesh.fault_log import PeerFaultLog
from appliance.mesh.peer_streams import PeerStreams
from appliance.mesh.relay import Relay, Serve
from appliance.mesh.stream import ConsensusStream, FrameKind
from appliance.pki.identity import LANE

_Heard = Callable[[NodeName, bytes], None]
_Tell = Callable[[NodeName], None]


class StreamManager:
    """Maintains two consensus streams to each peer. All methods must run on the event loop.

    Args:
        serve: serves a reverse or relayed connection on which a peer sends requests.
    """

    def __init__(self, node: NodeName, cluster: str, dialler: Dialler, complaints: PeerFaultLog, serve: Serve) -> None:
        self.cluster = cluster
        self.start = secrets.token_bytes(8)
        self.ways = Relay(self, dialler, complaints, serve)
        self._node = node
        self._dialler = dialler
        self._complaints = complaints
        self._members: dict[NodeName, Member] = {}
        self._pairs: dict[NodeName, PeerStreams] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._heard: _Heard = lambda *_: None
        self._met: _Tell = lambda _: None
        self._parted: _Tell = lambda _: None

    def attach(self, heard: _Heard, met: _Tell, parted: _Tell) -> None:
        """Register callbacks for a received message, a peer's first stream opening, and its last stream closing."""
        self._heard, self._met, self._parted = heard, met, parted

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        """Update the membership: maintain streams to exactly these nodes."""
        for peer, pair in list(self._pairs.items()):
            if members.get(peer) != self._members[peer]:  # removed, or its address has changed
                del self._pairs[peer]
                self._close(pair)
        self._members = dict(members)
        for peer in sorted(members.keys() - self._pairs.keys() - {self._node}):
            self._pairs[peer] = PeerStreams(self._node, peer, self)

    def _close(self, pair: PeerStreams) -> None:
        task = asyncio.get_running_loop().create_task(pair.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        """Close all streams and relayed connections."""
        self.set_members({})
        await asyncio.gather(*self._closing)
        await self.ways.close()

    def prove(self, revoked: Collection[int]) -> None:
        """Handle a certificate change: abort streams with a revoked certificate, and reopen this node's other ones."""
        for pair in self._pairs.values():
            pair.cut(frozenset(revoked))
            pair.renew()

    def send(self, peer: NodeName, content: bytes) -> None:
        """Send a consensus message to a peer. It may be lost, delayed or duplicated."""
        if peer in self._pairs:
            self._pairs[peer].send(FrameKind.CONSENSUS, content)

    def accept(self, names: Collection[str], transport: asyncio.Transport, through: NodeName = "") -> None:
        """Accept an inbound stream from a client with a certificate from the CA, or abort it if it is not a peer."""
        peer = next((name for name in names if name in self._pairs), None)
        lane = None if peer is None else self._pairs[peer].accept(through)
        if lane is None:
            transport.abort()
            return
        transport.set_protocol(lane)
        lane.connection_made(transport)

    def call(self, peer: NodeName, content: bytes) -> None:
        """Ask a peer to dial this node. Raises ConnectionError if it can't."""
        pair = self._pairs.get(peer)
        if pair is None or not pair.dials_us:
            raise ConnectionRefusedError
        pair.call(content)

    # --- state -------------------------------------------------------------------------------------------------------

    def is_closed(self, peer: NodeName) -> bool:
        """Return whether a peer can't be dialed from here, but is connected by another route."""
        pair = self._pairs.get(peer)
        return pair is not None and bool(pair.problem and pair.lanes)

    def place(self, peer: NodeName) -> Member:
        """Return a member's address. Raises ConnectionAbortedError if it has just been removed."""
        if peer not in self._members:
            raise ConnectionAbortedError("it is no longer a member")
        return self._members[peer]

    @property
    def ways_by_peer(self) -> dict[NodeName, str]:
        """The route to each peer, or the reason why there is none."""
        return {peer: pair.way for peer, pair in self._pairs.items()}

    @property
    def protocols(self) -> dict[NodeName, int]:
        """The protocol version that each peer last announced, whether or not it is connected."""
        found = {peer: pair.protocol for peer, pair in self._pairs.items()}
        return {peer: protocol for peer, protocol in found.items() if protocol is not None}

    @property
    def twins(self) -> Collection[NodeName]:
        """The nodes, possibly including this one, whose identity is used by two processes (a copied directory)."""
        found = {peer for peer, pair in self._pairs.items() if pair.runs_twice}
        return found | {self._node} if any(pair.hears_twins for pair in self._pairs.values()) else found

    # --- PeerStreamsHost ---------------------------------------------------------------------------------------------

    def dialled_by(self) -> frozenset[NodeName]:
        """Return the peers that dial this node. It can relay to them even if they are outbound-only."""
        return frozenset(peer for peer, pair in self._pairs.items() if pair.dials_us)

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that this node and the peer both dial. The order differs by pair, to spread the load."""
        first, second = sorted((peer, self._node))
        found = [third for third, pair in self._pairs.items() if not pair.problem and peer in pair.dialled_by]
        return sorted(found, key=lambda third: zlib.crc32(f"{third} {first} {second}".encode()))

    async def dial(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a direct stream."""
        await self._dialler.dial(peer, self.place(peer), LANE, lane)

    async def detour(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a stream through a relay node."""
        (await self.ways.through(lane.through, peer, LANE)).hand_over(lane)

    def explain(self, peer: NodeName, error: BaseException) -> str:
        """Describe a connection failure for the operator."""
        member = self._members.get(peer)
        return "it is no longer a member" if member is None else reason_of(error, peer, member.host)

    def met(self, peer: NodeName) -> None:
        """Notify consensus that the first stream to a peer has opened."""
        self._met(peer)

    def parted(self, peer: NodeName) -> None:
        """Notify consensus that the last stream to a peer has closed."""
        self._parted(peer)

    def heard(self, peer: NodeName, content: bytes) -> None:
        """Pass a peer's message to consensus."""
        self._heard(peer, content)

    def called(self, peer: NodeName, content: bytes) -> None:
        """Pass a peer's dial-back request to the relay."""
        self.ways.called(peer, content)

    def at_fault(self, peer: NodeName, reason: str) -> None:
        """Log a protocol violation by a peer."""
        self._complaints.say(peer, reason)
