"""The lanes of this node: two to each peer, for the short messages of consensus."""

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
    """Keeps two lanes to each peer. Its methods run on the event loop.

    Args:
        serve: takes a connection on which a peer will send the requests.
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
        """Tell consensus what comes (``heard``), and when the first lane to a peer begins and the last one ends."""
        self._heard, self._met, self._parted = heard, met, parted

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        """Keep lanes to each of these from now on, and to nobody else."""
        for peer, pair in list(self._pairs.items()):
            if members.get(peer) != self._members[peer]:  # it left, or came back elsewhere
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
        """End all lanes."""
        self.set_members({})
        await asyncio.gather(*self._closing)
        await self.ways.close()

    def prove(self, revoked: Collection[int]) -> None:
        """Certificates have changed: end the lanes to peers that showed a revoked one, and open the others anew."""
        for pair in self._pairs.values():
            pair.cut(frozenset(revoked))
            pair.renew()

    def send(self, peer: NodeName, content: bytes) -> None:
        """Send to consensus on a peer. It may be lost, come late, and come twice."""
        if peer in self._pairs:
            self._pairs[peer].send(FrameKind.CONSENSUS, content)

    def accept(self, names: Collection[str], transport: asyncio.Transport, through: NodeName = "") -> None:
        """Somebody with a certificate of the authority has opened a lane."""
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

    # --- what can be asked -------------------------------------------------------------------------------------------

    def is_closed(self, peer: NodeName) -> bool:
        """Whether a peer takes no connection from here, and is reached otherwise."""
        pair = self._pairs.get(peer)
        return pair is not None and bool(pair.problem and pair.lanes)

    def place(self, peer: NodeName) -> Member:
        """Return where a member is reached. Raises ConnectionAbortedError if it has just left."""
        if peer not in self._members:
            raise ConnectionAbortedError("it is no member any more")
        return self._members[peer]

    @property
    def ways_by_peer(self) -> dict[NodeName, str]:
        """How each peer is reached, or why it is not."""
        return {peer: pair.way for peer, pair in self._pairs.items()}

    @property
    def protocols(self) -> dict[NodeName, int]:
        """The protocol number that each peer has told last, be it up or down."""
        found = {peer: pair.protocol for peer, pair in self._pairs.items()}
        return {peer: protocol for peer, protocol in found.items() if protocol is not None}

    @property
    def twins(self) -> Collection[NodeName]:
        """The nodes that run twice, this one included: somebody copied their folders."""
        found = {peer for peer, pair in self._pairs.items() if pair.runs_twice}
        return found | {self._node} if any(pair.hears_twins for pair in self._pairs.values()) else found

    # --- Owner -------------------------------------------------------------------------------------------------------

    def dialled_by(self) -> frozenset[NodeName]:
        """Return the peers that dial this node. It can pass bytes on to them, even if they take no connections."""
        return frozenset(peer for peer, pair in self._pairs.items() if pair.dials_us)

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that this node and the peer both dial. The order differs by pair, to spread the load."""
        first, second = sorted((peer, self._node))
        found = [third for third, pair in self._pairs.items() if not pair.problem and peer in pair.dialled_by]
        return sorted(found, key=lambda third: zlib.crc32(f"{third} {first} {second}".encode()))

    async def dial(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a lane."""
        await self._dialler.dial(peer, self.place(peer), LANE, lane)

    async def detour(self, peer: NodeName, lane: ConsensusStream) -> None:
        """Open a lane through a third member."""
        (await self.ways.through(lane.through, peer, LANE)).hand_over(lane)

    def explain(self, peer: NodeName, error: BaseException) -> str:
        """Say in words why a peer was not reached."""
        member = self._members.get(peer)
        return "it is no member any more" if member is None else reason_of(error, peer, member.host)

    def met(self, peer: NodeName) -> None:
        """There is a lane to a peer again."""
        self._met(peer)

    def parted(self, peer: NodeName) -> None:
        """The last lane to a peer has ended."""
        self._parted(peer)

    def heard(self, peer: NodeName, content: bytes) -> None:
        """A peer has sent this to consensus."""
        self._heard(peer, content)

    def called(self, peer: NodeName, content: bytes) -> None:
        """A peer asks to be dialled."""
        self.ways.called(peer, content)

    def at_fault(self, peer: NodeName, reason: str) -> None:
        """A peer broke the protocol."""
        self._complaints.say(peer, reason)
