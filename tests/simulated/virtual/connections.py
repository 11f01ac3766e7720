"""Simulated TCP and TLS connections between virtual nodes: ordered, with head-of-line blocking after packet loss."""

import asyncio
import errno
import os
import ssl
from collections import deque
from contextvars import Context, copy_context
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import msgspec

from appliance.cluster.mesh.relay import BufferedConnection
from appliance.cluster.mesh.stream import ACK_TIMEOUT_S
from appliance.cluster.mesh.tcp import DIAL_TIMEOUT_S, OutboundOnlyError
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.tls import AuthenticatedPeer
from appliance.common.ids import NodeName
from appliance.protocol.settings import Member

if TYPE_CHECKING:
    from tests.simulated.virtual.network import Network, VirtualMesh

RETRANSMIT_TIMEOUT_S = 0.2
"""The retransmission timeout, which is constant (TCP_THIN_LINEAR_TIMEOUTS)."""


class VirtualTransport(asyncio.Transport):
    """One end of a connection.

    Attributes:
        other: the remote end.
        owner: the node at this end.
        context: the context in which incoming data is handled, so that log lines are attributed to the owner.
    """

    other: "VirtualTransport"

    def __init__(self, network: "Network", owner: NodeName, protocol: asyncio.Protocol, context: Context) -> None:
        super().__init__()
        self.owner, self.context = owner, context
        self._network, self._protocol = network, protocol
        self._arrives_at = self._used_at = network.loop.time()
        self._stalled: deque[bytes] = deque()
        self._stalled_at: float | None = None
        self._ended = False

    def set_tls_info(self, peer: NodeName, certificate: bytes, kind: str) -> None:
        """Set the peer certificate and the ALPN protocol, as a TLS handshake would."""
        tls = SimpleNamespace(selected_alpn_protocol=lambda: kind, peer=AuthenticatedPeer(peer, certificate))
        self._extra = {"ssl_object": tls}

    # --- asyncio.Transport -------------------------------------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol  # type: ignore[assignment]

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def get_write_buffer_size(self) -> int:
        return sum(map(len, self._stalled))

    def is_closing(self) -> bool:
        return self._ended

    def pause_reading(self) -> None:
        """Do nothing: flow control is not simulated."""

    def resume_reading(self) -> None:
        """Do nothing: flow control is not simulated."""

    def write(self, data: Any) -> None:
        if self._ended:
            return
        network, link = self._network, (self.owner, self.other.owner)
        if network.idle_timeout_s and network.loop.time() > self._used_at + network.idle_timeout_s:
            network.timed_out.add(self)
        self._used_at = self.other._used_at = network.loop.time()
        at = self._used_at + network.delay(*link)
        while network.link_rng(*link).random() < network.loss:
            at += RETRANSMIT_TIMEOUT_S
        self._arrives_at = max(self._arrives_at + 1e-9, at)  # the loop does not order equal times
        network.loop.call_at(self._arrives_at, self._arrive, bytes(data))

    def close(self) -> None:
        self.abort()

    def abort(self, *, is_dead: bool = False) -> None:
        """Close the connection. A killed node gets no callback, but its kernel resets the remote end."""
        if not self._ended:
            if is_dead:
                self._protocol = asyncio.Protocol()
            self.end()
            if self._is_open:
                delay = self._network.delay(self.owner, self.other.owner)
                self._network.loop.call_later(delay, self.other.end, ConnectionResetError("closed by the peer"))

    def end(self, error: Exception | None = None) -> None:
        """Call the protocol's ``connection_lost``, at most once."""
        if not self._ended:
            self._ended = True
            self._network.transports.pop(self, None)
            self._network.loop.call_soon(self._protocol.connection_lost, error, context=self.context)

    # --- delivery -----------------------------------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        """Whether packets and their acknowledgements get through."""
        network, one, other = self._network, self.owner, self.other.owner
        is_tracked = not {self, self.other} & network.timed_out
        return is_tracked and network.reaches(one, other) and network.reaches(other, one)

    def _arrive(self, data: bytes) -> None:
        self._stalled.append(data)
        if self._stalled_at is None:
            self._deliver()

    def _deliver(self) -> None:
        """Deliver the queued data, or retransmit until the TCP timeout."""
        loop = self._network.loop
        while self._stalled and self._is_open and not self._ended:
            self._stalled_at = None
            data = self._stalled.popleft()
            if not self.other._ended:
                self.other.context.run(self.other._protocol.data_received, data)
        if self._stalled and not self._ended:
            self._stalled_at = self._stalled_at or loop.time()
            if loop.time() >= self._stalled_at + ACK_TIMEOUT_S:
                self.end(TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
            else:
                loop.call_later(RETRANSMIT_TIMEOUT_S, self._deliver)


class VirtualDialler:
    """Fake of ``appliance.cluster.mesh.dialer.TlsDialler``."""

    def __init__(self, mesh: "VirtualMesh", network: "Network") -> None:
        self._mesh, self._network = mesh, network

    def set_identity(self, identity: NodeIdentity) -> None:
        """Do nothing: the identity is read from the mesh."""

    def get_host(self, peer: NodeName, member: Member) -> str:
        return member.host

    async def dial(self, peer: NodeName, member: Member, alpn: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        network, mesh = self._network, self._mesh
        me = mesh.node
        if member.is_outbound_only:
            raise OutboundOnlyError
        if not network.can_dial(me, peer):
            await asyncio.sleep(DIAL_TIMEOUT_S)
            raise TimeoutError
        await asyncio.sleep(2 * (network.delay(me, peer) + network.delay(peer, me)))  # TCP and TLS handshakes
        other = network.meshes.get(peer)
        if other is None or network.meshes.get(me) is not mesh:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"[Errno {errno.ECONNREFUSED}]")
        _verify_certificates(mesh, other)
        wire = VirtualTransport(network, me, protocol, copy_context())
        theirs = VirtualTransport(network, peer, BufferedConnection(), other.context)
        wire.other, theirs.other = theirs, wire
        network.transports |= {wire: None, theirs: None}
        wire.set_tls_info(peer, other.identity.certificate_der, alpn)
        theirs.set_tls_info(me, mesh.identity.certificate_der, alpn)
        other.context.run(other.accept, me, alpn, theirs)
        protocol.connection_made(wire)
        return wire

    async def start_inner_tls(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, alpn: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Exchange node names in place of a TLS handshake."""
        assert isinstance(outer, VirtualTransport)
        buffered = BufferedConnection()
        outer.set_protocol(buffered)
        buffered.connection_made(outer)
        mine = msgspec.json.encode([self._mesh.node, alpn])
        outer.write(bytes([len(mine)]) + mine)
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            (length,) = await buffered.read_exactly(1)
            name, theirs = msgspec.json.decode(await buffered.read_exactly(length))
        other = self._network.meshes.get(name)
        if other is None or peer not in {None, name}:
            raise ConnectionResetError("closed by the peer")
        _verify_certificates(self._mesh, other)
        outer.set_tls_info(name, other.identity.certificate_der, alpn if peer else theirs)
        buffered.hand_over(protocol)
        return outer


def _verify_certificates(mesh: "VirtualMesh", other: "VirtualMesh") -> None:
    if not mesh.trusts(other):
        error = ssl.SSLCertVerificationError("certificate verify failed")
        error.verify_message = "certificate has expired or is revoked"
        raise error
    if not other.trusts(mesh):
        raise ssl.SSLError("SSLV3_ALERT_CERTIFICATE_EXPIRED")
