"""Opens TLS connections to peers and describes connection errors.

ALPN (RFC 7301) selects the application protocol of a connection; the default is HTTP.
"""

import asyncio
import inspect
import socket
import ssl
import sys
from asyncio.sslproto import SSLProtocol, _SSLProtocolTransport
from typing import Any, Protocol

from appliance.cluster.mesh.proxy import ProxyError
from appliance.cluster.mesh.tcp import SLOW_TIMEOUT_S, OutboundOnlyError, TcpDialer, find_os_error_text
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.problems.connections import build_failure
from appliance.common.routes import Failure
from appliance.protocol.settings import Member, parse_ip

HANDSHAKE_TIMEOUT_S = 5.0
_INNER_HANDSHAKE_TIMEOUT_S = 10.0
"""Includes the time in which the other side dials the relay node, possibly through a proxy."""

_ABORT_IS_BROKEN = sys.version_info < (3, 12, 2) and "exc" not in inspect.signature(SSLProtocol._abort).parameters
"""Before Python 3.11.8 and 3.12.2, asyncio fails to abort TLS inside TLS (cpython gh-113214).

Python 3.11.2, which Debian 12 has, also fails to abort any TLS transport that was closed twice.
Detected by signature, because distributions backport fixes and the workaround fails on a fixed asyncio.
"""


def _abort_tls_transport(transport: Any, _error: BaseException | None = None) -> None:
    """Abort a TLS transport if ``_ABORT_IS_BROKEN``. It is untyped, because this uses an old asyncio's internals."""
    transport._closed = True
    if transport._ssl_protocol is not None:
        transport._ssl_protocol._abort()


if _ABORT_IS_BROKEN:
    # On the class, because asyncio and aiohttp abort transports too.
    for _method in ("abort", "_force_close"):
        setattr(_SSLProtocolTransport, _method, _abort_tls_transport)


class Dialer(Protocol):
    """Opens connections to peers. Tests substitute a virtual network."""

    def get_host(self, peer: NodeName, member: Member) -> str:
        """Return the host at which this site reaches a member."""

    async def dial(self, peer: NodeName, member: Member, alpn: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Open an authenticated connection to a peer for the protocol ``alpn``. Raises OSError."""

    async def start_inner_tls(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, alpn: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Start end-to-end TLS inside a relayed connection: as the client of ``peer``, or as the server if it is None.

        ``protocol.connection_made`` is not called. Raises OSError.
        """


class HandshakeTimeoutError(TimeoutError):
    """TCP has connected, but the TLS handshake did not complete in time."""


class OutdatedReleaseError(RemoteError):
    """The peer runs a release before 0.8, or an earlier protocol than the cluster has committed."""

    def __init__(self) -> None:
        super().__init__("runs an earlier release, and must be upgraded")


class CertificateExpiredError(ConnectionError):
    """This node opens no consensus stream, because its own certificate has expired."""

    failure = build_failure("expired")


class TlsDialer:
    """The ``Dialer`` for real networks. Every connection that a node opens comes from ``connect``."""

    def __init__(self, identity: NodeIdentity, tcp: TcpDialer | None = None) -> None:
        self.tcp = tcp or TcpDialer()
        self.set_identity(identity)

    def set_identity(self, identity: NodeIdentity) -> None:
        """Use this identity for new connections."""
        self._identity = identity
        self.trust = identity.peer_trust
        self._server_context = identity.server_context()
        self._client_contexts: dict[tuple[NodeName, str, bool], ssl.SSLContext] = {}

    def get_host(self, peer: NodeName, member: Member) -> str:
        """Return the host at which this site reaches a member."""
        host, _ = self.tcp.get_address(peer, member)
        return host

    def get_context(self, peer: NodeName, alpn: str, *, allow_revoked: bool = False) -> ssl.SSLContext:
        """Return the TLS context that accepts only this peer. It is the same object until the identity changes."""
        key = peer, alpn, allow_revoked
        if key not in self._client_contexts:
            self._client_contexts[key] = self._identity.client_context(peer, allow_revoked=allow_revoked)
            self._client_contexts[key].set_alpn_protocols([alpn])
        return self._client_contexts[key]

    async def dial(self, peer: NodeName, member: Member, alpn: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Connect to a peer, and authenticate it."""
        tls = self.get_context(peer, alpn)
        return await self.connect(peer, member, tls, protocol)

    async def connect(
        self, peer: NodeName, member: Member, tls: ssl.SSLContext, protocol: asyncio.Protocol, max_segment: int = 0
    ) -> asyncio.Transport:
        """Open a TLS connection with the given context. Raises OSError."""
        host, port = self.tcp.get_address(peer, member)
        is_direct = self.tcp.get_proxy(host, port) is None
        timeout_s = HANDSHAKE_TIMEOUT_S if is_direct else SLOW_TIMEOUT_S
        sock = await self.tcp.connect(peer, member, max_segment)

        loop_owns_socket = False
        try:
            async with self.tcp.sockets.attempt(timeout_s):
                loop_owns_socket = True
                transport, _ = await asyncio.get_running_loop().create_connection(
                    lambda: protocol, sock=sock, ssl=tls, server_hostname=_server_name(host)
                )
        except TimeoutError:
            if not loop_owns_socket:
                sock.close()
            raise HandshakeTimeoutError from None
        return transport

    async def start_inner_tls(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, alpn: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Perform a TLS handshake inside another TLS connection. If ``peer`` is None, this node is the server."""
        tls = self._server_context if peer is None else self.get_context(peer, alpn)
        async with asyncio.timeout(_INNER_HANDSHAKE_TIMEOUT_S):
            inner = await asyncio.get_running_loop().start_tls(outer, protocol, tls, server_side=peer is None)
        if inner is None:
            raise ConnectionError("closed by the peer")
        return inner


def _server_name(host: str) -> str:
    """Return the name for SNI: the host without a trailing dot, or "" for an IP address (RFC 6066, section 3)."""
    return "" if parse_ip(host) else host.removesuffix(".")


_TLS_ALERTS = {
    "UNKNOWN_CA": "it does not trust the CA that issued this node's certificate",
    "CERTIFICATE_REVOKED": "it rejects this node's certificate as revoked",
    "CERTIFICATE_EXPIRED": "it rejects this node's certificate as expired, according to its clock or revocation list",
}


def describe_connection_error(error: BaseException | None, peer: str, host: str) -> Failure:
    """Describe a connection failure for the operator, e.g. "connection refused"."""
    match error:
        case OutdatedReleaseError():
            return Failure(text=f"it {error.reason}", cause="release")
        case RemoteError():
            return Failure(f"it {error.reason}")
        case OutboundOnlyError():
            return Failure(str(error))
        case ProxyError() | CertificateExpiredError():
            return error.failure
        case ssl.SSLCertVerificationError():
            return _describe_verification_error(error, peer)
        case ssl.SSLError():
            return _describe_tls_error(error)
        case HandshakeTimeoutError():
            return build_failure("handshake")
        case TimeoutError():
            return Failure("connection timed out")
        case socket.gaierror():
            return build_failure("name", host=host)

    if not isinstance(error, ConnectionResetError | BrokenPipeError):
        if text := find_os_error_text(error):
            return Failure(text)

    detail = str(error) if error else ""
    return _describe_broken_connection(detail or "closed by the peer")


def _describe_tls_error(error: ssl.SSLError) -> Failure:
    for alert, text in _TLS_ALERTS.items():
        if alert in str(error):
            return Failure(text=text, cause="rejected")
    return _describe_broken_connection(str(error))


def _describe_verification_error(error: ssl.SSLCertVerificationError, peer: str) -> Failure:
    """Describe why this node has rejected the peer's certificate."""
    if error.verify_message == "CRL has expired":
        return build_failure("crl")
    if error.verify_message == "certificate has expired":
        return build_failure("peer-expired", node=peer, detail=error.verify_message)
    return build_failure("peer-certificate", node=peer, detail=error.verify_message or error)


def _describe_broken_connection(detail: str) -> Failure:
    hint = "it may be rejecting this node's certificate: see p2pfl-node pki show"
    return Failure(text=f"the connection broke ({detail}); {hint}", cause="broken")
