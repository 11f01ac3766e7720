"""The node's interface to the mesh: send to one peer, broadcast, and receive through a callback."""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Self

from appliance.common.buffers import encode_parts
from appliance.common.clock import Clock, system_clock
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.settings import Member
from appliance.mesh.client import OutboundMessage, PeerClient
from appliance.mesh.dialer import TlsDialler
from appliance.mesh.headers import label_of
from appliance.mesh.server import OnMessage, Server, Spool, Wants
from appliance.mesh.stream_manager import StreamManager
from appliance.pki.identity import NodeIdentity
from appliance.protocol.messages import MeshMessage, Revocations
from appliance.protocol.versioning import fitted, is_known

_log = logging.getLogger(__name__)
_DRAIN_S = 1.0


class HttpMesh:
    """This node's mesh endpoint: an async context manager that runs the server and one client per peer.

    Delivery is best effort and ordered per peer. A message may be lost (the peer is down, or its queue overflows) or
    duplicated (the connection broke after delivery). A node that needs a reply must retry.

    Args:
        members: all members, including this node.
        identity: authenticates this node and verifies its peers.
        max_message_bytes: the maximum size of an inbound message, and the capacity of each peer's send queue.
        on_message: called on the event loop for each message, with the sender's authenticated name. It must not block.
            It may raise RemoteError to reject the message.
        wants: filters messages by sender and headers (``MessageFilter``). None accepts all.
        spool: creates files for large inbound messages. None keeps them in memory.
        cluster: the cluster name. Consensus streams are only established with nodes that have the same one.

    The endpoint also holds the protocol version that all peers support, and sends nothing newer
    (``appliance.protocol.versioning``).
    """

    def __init__(
        self,
        node: NodeName,
        members: Mapping[NodeName, Member],
        identity: NodeIdentity,
        *,
        max_message_bytes: int,
        on_message: OnMessage,
        clock: Clock = system_clock,
        wants: Wants | None = None,
        spool: Spool | None = None,
        cluster: str = "",
    ) -> None:
        self._node = node
        self._me = members[node]
        self._identity = identity
        self._on_message = on_message
        self._server = Server(members, max_message_bytes, on_message, clock, wants=wants, spool=spool)
        self._dialler = TlsDialler(identity)
        self.lanes = StreamManager(node, cluster, self._dialler, self._server.complaints, self._server.serve)
        self._tls = identity.client_context()
        self._tls_to_revoked = identity.client_context(takes_revoked=True)
        self._max_message_bytes = max_message_bytes
        self._links: dict[NodeName, PeerClient] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._begins_with = members
        self.level = 1

    async def __aenter__(self) -> Self:
        """Start the server and the clients. Raises OperatorError, naming the config key, if it can't listen."""
        tls = self._identity.server_context()
        await self._server.start(self._node, self._me.host, self._me.mesh_port, tls, self.lanes)
        self.lanes.set_members(self._begins_with)
        self.set_members(self._begins_with)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Drain the queues of reachable peers for up to a second, then close. Takes about two seconds at most."""
        try:
            async with asyncio.timeout(_DRAIN_S):
                await asyncio.gather(*(link.drained() for link in self._links.values()))
        except TimeoutError:
            _log.info("mesh: closing with unsent messages")
        for link in self._links.values():
            self._close(link)
        await asyncio.gather(*self._closing)
        await self.lanes.close()
        await self._server.stop()

    def set_members(self, members: Mapping[NodeName, Member]) -> None:
        """Update the membership: connect to these nodes, and accept messages only from them."""
        self._server.set_members(members)
        for peer, link in list(self._links.items()):
            if link.member != members.get(peer):  # removed, or its address has changed
                self._close(self._links.pop(peer))
        for peer in sorted(members.keys() - self._links.keys() - {self._node}):
            link = self._links[peer] = PeerClient(peer, members[peer], self._tls, self._max_message_bytes, self.lanes)
            link.open()

    def set_identity(self, identity: NodeIdentity, revoked: Collection[int]) -> None:
        """Switch to a new certificate or trust store.

        Inbound connections that use a ``revoked`` certificate are aborted immediately; other inbound connections are
        unaffected. Outbound connections are re-established.
        """
        self._identity = identity
        self._tls = identity.client_context()
        self._tls_to_revoked = identity.client_context(takes_revoked=True)
        self._server.set_tls(identity.server_context())
        for link in self._links.values():
            link.set_tls(self._tls)
        self._dialler.set_identity(identity)
        self._server.drop(revoked)
        self.lanes.prove(revoked)

    @property
    def serials(self) -> dict[NodeName, int]:
        """The serial number of the certificate that each peer last connected with."""
        return self._server.serials

    def _close(self, link: PeerClient) -> None:
        task = asyncio.get_running_loop().create_task(link.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def send(self, peer: NodeName, message: MeshMessage, undelivered: Callable[[], None] | None = None) -> None:
        """Queue a message for one peer, or deliver it locally if ``peer`` is this node.

        The optional callback runs on the event loop if the peer was unreachable or turned this node away. It does not
        run for a message that was dropped on queue overflow, or whose peer is no longer a member.
        """
        if not is_known(message, self.level):
            return
        if peer == self._node:
            self._hand_to_self(fitted(message, self.level))
        elif (link := self._links.get(peer)) is not None:  # messages to former members are dropped
            link.put(self._parcel(message, undelivered))

    def broadcast(self, message: MeshMessage, *, to: Collection[NodeName] | None = None) -> None:
        """Queue a message for all peers, or for those in ``to``. It is encoded once, and the queues share the bytes."""
        if not is_known(message, self.level):
            return
        parcel = self._parcel(message)
        for peer, link in self._links.items():
            if to is None or peer in to:
                link.put(parcel)

    def _parcel(self, message: MeshMessage, undelivered: Callable[[], None] | None = None) -> OutboundMessage:
        """Encode a message. Revoked nodes receive only the CRL, so that they learn why they are being rejected."""
        tls = self._tls_to_revoked if isinstance(message, Revocations) else None
        return OutboundMessage(label_of(message).headers, encode_parts(fitted(message, self.level)), undelivered, tls)

    @property
    def ways(self) -> dict[NodeName, str]:
        """The route to each peer (``direct``, ``it dials us``, ``through node1``), or the reason why there is none."""
        return self.lanes.ways_by_peer

    @property
    def protocols(self) -> Mapping[NodeName, int]:
        """The protocol version that each peer last announced, whether or not it is connected."""
        return self.lanes.protocols

    @property
    def twins(self) -> Collection[NodeName]:
        """The nodes, possibly including this one, whose identity is used by two processes (a copied directory)."""
        return self.lanes.twins

    @property
    def peers(self) -> Collection[NodeName]:
        """All other members."""
        return self._links.keys()

    @property
    def unreachable(self) -> dict[NodeName, str]:
        """The peers that the last message failed to reach, each with the reason."""
        return {peer: link.problem for peer, link in self._links.items() if link.problem}

    @property
    def lost(self) -> dict[NodeName, int]:
        """The number of undelivered messages per peer, because it was down or its queue overflowed."""
        return {peer: link.failed + link.dropped for peer, link in self._links.items()}

    @property
    def held_back(self) -> dict[NodeName, int]:
        """The number of messages per peer that were delayed or rejected for exceeding its rate limit."""
        return dict(self._server.held_back)

    def _hand_to_self(self, message: MeshMessage) -> None:
        """Deliver in a later loop iteration, so that the sender is never re-entered before its call returns."""
        asyncio.get_running_loop().call_soon(self._take_own, message)

    def _take_own(self, message: MeshMessage) -> None:
        try:
            self._on_message(self._node, message)
        except RemoteError as error:
            # Equivalent to a lost message: a node that needs a reply retries.
            _log.debug("mesh: rejected a message from this node to itself: %s", error.reason)
