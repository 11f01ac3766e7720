"""Opens TLS connections to peers and describes connection errors.

ALPN (RFC 7301) selects the application protocol of a connection; the default is HTTP.
"""

import asyncio
import inspect
import os
import re
import socket
import ssl
import sys
from asyncio.sslproto import SSLProtocol
from typing import Protocol

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.settings import Member
from appliance.pki.identity import ALPN_HTTP, ALPN_RELAY, ALPN_STREAM, NodeIdentity

DIAL_TIMEOUT_S = 3.0

_FORCE_CLOSE_IS_BROKEN = sys.version_info < (3, 12, 2) and "exc" not in inspect.signature(SSLProtocol._abort).parameters
"""Before Python 3.11.8 and 3.12.2, asyncio fails to abort TLS inside TLS (cpython gh-113214).

Detected by signature, because distributions backport fixes and the workaround recurses on a fixed asyncio.
"""


class Dialer(Protocol):
    """Opens connections to peers. Tests substitute a virtual network."""

    def set_identity(self, identity: NodeIdentity) -> None:
        """Use this identity for new connections."""

    async def dial(self, peer: NodeName, member: Member, alpn: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Open an authenticated connection to a peer for the protocol ``alpn``. Raises OSError."""

    async def start_inner_tls(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, alpn: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Start end-to-end TLS inside a relayed connection: as the client of ``peer``, or as the server if it is None.

        ``protocol.connection_made`` is not called. Raises OSError.
        """


class TlsDialer:
    """The ``Dialer`` for real networks."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.set_identity(identity)

    def set_identity(self, identity: NodeIdentity) -> None:
        """Use this identity for new connections."""
        self._server_context = identity.server_context()
        self._client_contexts: dict[str, ssl.SSLContext] = {}
        for alpn in (ALPN_STREAM, ALPN_RELAY, ALPN_HTTP):
            self._client_contexts[alpn] = context = identity.client_context()
            context.set_alpn_protocols([alpn])

    async def dial(self, peer: NodeName, member: Member, alpn: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Resolve the peer's host name and connect."""
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                transport, _ = await asyncio.get_running_loop().create_connection(
                    lambda: protocol,
                    member.host,
                    member.mesh_port,
                    ssl=self._client_contexts[alpn],
                    server_hostname=peer,
                )
        except UnicodeError:  # e.g. two consecutive dots
            raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from None
        return transport

    async def start_inner_tls(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, alpn: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Perform a TLS handshake inside another TLS connection."""
        if _FORCE_CLOSE_IS_BROKEN:
            outer._force_close = lambda _: outer.abort()  # type: ignore[attr-defined]  # private in asyncio
        tls = self._server_context if peer is None else self._client_contexts[alpn]
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            inner = await asyncio.get_running_loop().start_tls(
                outer, protocol, tls, server_side=peer is None, server_hostname=peer
            )
        if inner is None:
            raise ConnectionError("closed by the peer")
        return inner


_TLS_ALERTS = {
    "UNKNOWN_CA": "it does not trust the CA that issued this node's certificate",
    "CERTIFICATE_REVOKED": "it rejects this node's certificate as revoked",
    "CERTIFICATE_EXPIRED": "it rejects this node's certificate as expired, according to its clock",
}
_CERTIFICATE_HINT = "it may be rejecting this node's certificate: see p2pfl-node pki show"


def describe_connection_error(error: BaseException | None, peer: str, host: str) -> str:
    """Describe a connection failure for the operator, e.g. "connection refused", without a final full stop."""
    match error:
        case RemoteError():
            return f"it {error.reason}"
        case ssl.SSLCertVerificationError():
            detail = error.verify_message or error
            return f"its certificate was not issued to {peer} by this cluster's CA ({detail})"
        case ssl.SSLError():
            descriptions = (text for alert, text in _TLS_ALERTS.items() if alert in str(error))
            return next(descriptions, f"the connection broke ({error}); {_CERTIFICATE_HINT}")
        case TimeoutError():
            return "connection timed out"
        case socket.gaierror():
            return f"the name {host} can't be resolved"
    return _describe_os_error(error)


def _describe_os_error(error: BaseException | None) -> str:
    # If the host has several addresses, asyncio joins all their errors into one message.
    errno_match = re.search(r"\[Errno (\d+)\]", str(error))
    if errno_match is None or isinstance(error, ConnectionResetError | BrokenPipeError):
        return f"the connection broke ({str(error or '') or 'closed by the peer'}); {_CERTIFICATE_HINT}"
    text = os.strerror(int(errno_match[1]))
    return text[0].lower() + text[1:]
