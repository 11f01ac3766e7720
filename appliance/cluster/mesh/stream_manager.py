"""The transport for consensus messages: two streams to each peer."""

import asyncio
import secrets
import zlib
from collections.abc import Callable, Collection, Mapping
from datetime import datetime

from appliance.cluster.mesh.dialer import CertificateExpiredError, Dialer, describe_connection_error
from appliance.cluster.mesh.misbehaviour_log import PeerFaultLog
from appliance.cluster.mesh.peer_streams import PeerStreams
from appliance.cluster.mesh.relay import Relay, Serve
from appliance.cluster.mesh.stream import ConsensusStream, FrameKind
from appliance.cluster.pki.identity import ALPN_STREAM
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.ids import NodeName
from appliance.common.routes import Failure, Route
from appliance.protocol.settings import Member

_MessageCallback = Callable[[NodeName, bytes], None]
_PeerCallback = Callable[[NodeName], None]


class StreamManager:
    """Maintains two consensus streams to each peer. All methods must run on the event loop.

    Args:
        serve: serves a reverse or relayed connection on which a peer sends requests.
    """

    def __init__(self, node: NodeName, cluster: str, dialer: Dialer, fault_log: PeerFaultLog, serve: Serve) -> None:
        self.cluster = cluster
        self.committed_protocol = 1
        self.boot_id = secrets.token_bytes(8)
        self.relay = Relay(self, dialer, fault_log, serve)
        self.fault_log = fault_log
        self.is_expired = False

        self._node = node
        self._dialer = dialer
        self._members: dict[NodeName, Member] = {}
        self._peers: dict[NodeName, PeerStreams] = {}
        self._closing: set[asyncio.Task[None]] = set()

        self.on_message: _MessageCallback = lambda *_: None
        self.on_streamed: _MessageCallback = lambda *_: None
        self.on_connected: _PeerCallback = lambda _: None
        self.on_disconnected: _PeerCallback = lambda _: None

    def attach(self, on_message: _MessageCallback, on_connected: _PeerCallback, on_disconnected: _PeerCallback) -> None:
        """Register callbacks for a received message, a peer's first stream opening, and its last stream closing."""
        self.on_message = on_message
        self.on_connected = on_connected
        self.on_disconnected = on_disconnected

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        """Update the membership: maintain streams to exactly these nodes."""
        for peer, peer_streams in list(self._peers.items()):
            if members.get(peer) != self._members[peer]:  # removed, or its address has changed
                del self._peers[peer]
                task = asyncio.get_running_loop().create_task(peer_streams.close())
                self._closing.add(task)
                task.add_done_callback(self._closing.discard)

        self._members = dict(members)
        new_peers = members.keys() - self._peers.keys() - {self._node}
        for peer in sorted(new_peers):
            self._peers[peer] = PeerStreams(self._node, peer, host=self)

    async def close(self) -> None:
        """Close all streams and relayed connections."""
        self.set_members({})
        await asyncio.gather(*self._closing)
        await self.relay.close()

    def reauthenticate(self, trust: TrustStore) -> None:
        """Abort the streams whose certificate is no longer trusted, and reopen the streams that this node dialed."""
        for peer_streams in self._peers.values():
            peer_streams.abort_streams(trust)
            peer_streams.renew()

    def check_expiry(self, valid_until: datetime, now: datetime) -> None:
        """Abort the streams of peers whose certificates have expired, or all streams if this node's has expired.

        TLS checks the dates only in the handshake, so an expired leader would otherwise keep its followers.
        """
        self.is_expired = now > valid_until
        for peer_streams in self._peers.values():
            if self.is_expired:
                peer_streams.abort_streams()
            else:
                peer_streams.abort_expired(now)

    def set_grace(self, grace_s: float) -> None:
        """Tolerate this much more delay on the open streams."""
        for peer_streams in self._peers.values():
            for stream in peer_streams.streams:
                stream.set_grace(grace_s)

    def send(self, peer: NodeName, content: bytes) -> None:
        """Send a consensus message to a peer. It may be lost, delayed or duplicated."""
        if peer in self._peers:
            self._peers[peer].send(FrameKind.CONSENSUS, content)

    def try_send_message(self, peer: NodeName, content: bytes) -> bool:
        """Send a small message of a round, and return whether a stream has taken it. It may still be lost."""
        if peer not in self._peers:
            return False
        return self._peers[peer].try_send_message(content)

    def accept(self, names: Collection[str], transport: asyncio.Transport, via: NodeName = "") -> None:
        """Accept an inbound stream from the peer among the certificate's ``names``.

        The connection is aborted if no name is a peer's, the peer is banned, or this node's certificate has expired.
        """
        peers = [name for name in names if name in self._peers]
        if not peers or self.is_expired:
            transport.abort()
            return

        peer_streams = self._peers[peers[0]]
        stream = peer_streams.accept(via)
        if stream is None:
            transport.abort()
            return

        transport.set_protocol(stream)
        stream.connection_made(transport)

    def request_dial_back(self, peer: NodeName, content: bytes) -> None:
        """Ask a peer to dial this node. Raises ConnectionError if it can't."""
        peer_streams = self._peers.get(peer)
        if peer_streams is None or not peer_streams.dials_us:
            raise ConnectionRefusedError
        peer_streams.request_dial_back(content)

    # --- state -------------------------------------------------------------------------------------------------------

    def is_outbound_only(self, peer: NodeName) -> bool:
        """Return whether a peer can't be dialed from here, but is connected by another route."""
        peer_streams = self._peers.get(peer)
        if peer_streams is None or peer_streams.dial_error is None:
            return False
        return bool(peer_streams.streams)

    @property
    def outbound_only(self) -> frozenset[NodeName]:
        """The nodes, possibly this one, that are connected but appear to accept no connections."""
        nodes = frozenset(filter(self.is_outbound_only, self._peers))

        streams: list[ConsensusStream] = []
        for peer_streams in self._peers.values():
            streams += peer_streams.streams
        # Only a direct inbound stream shows that this node accepts connections.
        if streams and all(stream.is_outbound or stream.via for stream in streams):
            return nodes | {self._node}
        return nodes

    @property
    def uncertified(self) -> frozenset[NodeName]:
        """The peers without a route, because this node rejects their certificates."""
        peers = []
        for peer, route in self.routes.items():
            if route.kind == "none" and route.cause in ("peer-expired", "peer-certificate"):
                peers.append(peer)
        return frozenset(peers)

    def get_member(self, peer: NodeName) -> Member:
        """Return a member's address. Raises ConnectionAbortedError if it has just been removed."""
        if peer not in self._members:
            raise ConnectionAbortedError("it is no longer a member")
        return self._members[peer]

    @property
    def routes(self) -> dict[NodeName, Route]:
        """The route to each peer, or the reason why there is none."""
        return {peer: peer_streams.route for peer, peer_streams in self._peers.items()}

    @property
    def protocols(self) -> dict[NodeName, int]:
        """The protocol version that each peer last announced, whether or not it is connected."""
        versions = {peer: peer_streams.protocol for peer, peer_streams in self._peers.items()}
        return {peer: protocol for peer, protocol in versions.items() if protocol is not None}

    @property
    def duplicate_nodes(self) -> Collection[NodeName]:
        """The nodes, possibly this one, that run twice with one identity because their directory was copied."""
        duplicates = {peer for peer, peer_streams in self._peers.items() if peer_streams.is_duplicate}
        if any(peer_streams.reports_us_duplicate for peer_streams in self._peers.values()):
            return duplicates | {self._node}
        return duplicates

    # --- PeerStreamsHost ---------------------------------------------------------------------------------------------

    def dialed_by(self) -> frozenset[NodeName]:
        """Return the peers that dial this node. It can relay to them even if they are outbound-only."""
        return frozenset(peer for peer, peer_streams in self._peers.items() if peer_streams.dials_us)

    def relays_to(self, peer: NodeName) -> list[NodeName]:
        """Return the members that this node and the peer both dial. The order differs by pair, to spread the load."""
        relays = []
        for relay, relay_streams in self._peers.items():
            if not relay_streams.dial_error and peer in relay_streams.dialed_by:
                relays.append(relay)

        first, second = sorted((peer, self._node))  # so that both nodes compute the same order

        def rank(relay: NodeName) -> int:
            return zlib.crc32(f"{relay} {first} {second}".encode())

        return sorted(relays, key=rank)

    async def dial(self, peer: NodeName, stream: ConsensusStream) -> None:
        """Open a stream, directly or through its relay node."""
        if self.is_expired:
            raise CertificateExpiredError
        if stream.via:
            connection = await self.relay.open_via(stream.via, peer, ALPN_STREAM)
            connection.hand_over(stream)
        else:
            await self._dialer.dial(peer, self.get_member(peer), ALPN_STREAM, stream)

    def describe_error(self, peer: NodeName, error: BaseException) -> Failure:
        """Describe a connection failure for the operator."""
        member = self._members.get(peer)
        if member is None:
            return Failure("it is no longer a member")
        return describe_connection_error(error, peer, self._dialer.get_host(peer, member))
