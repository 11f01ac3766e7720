"""Opens TLS connections to peers. The handshake says for what (ALPN, RFC 7301); the default is HTTP."""

import asyncio
import inspect
import socket
import ssl
import sys
from asyncio.sslproto import SSLProtocol
from typing import Protocol

from appliance.mesh.pki.identity import LANE, PASS, POST, NodeIdentity
from appliance.words.ids import NodeName
from appliance.words.settings import Member

DIAL_WITHIN_S = 3.0

_FORCE_CLOSE_IS_BROKEN = sys.version_info < (3, 12, 2) and "exc" not in inspect.signature(SSLProtocol._abort).parameters
"""Before Python 3.11.8 and 3.12.2, asyncio fails to abort TLS inside TLS (cpython gh-113214).

The signature decides, because distributions backport fixes, and the workaround recurses on a fixed asyncio.
"""


class Dialler(Protocol):
    """Opens connections. A test puts a virtual network in its place."""

    def set_identity(self, identity: NodeIdentity) -> None:
        """Use this identity from now on."""

    async def dial(self, peer: NodeName, member: Member, kind: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Open a connection of one kind to a peer, which proves its name. Raises OSError."""

    async def within(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, kind: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Begin TLS on a connection that a third member passes on. ``peer``: whom to call; None if the peer calls.

        ``protocol.connection_made`` is not called. Raises OSError.
        """


class TlsDialler:
    """Opens real connections."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.set_identity(identity)

    def set_identity(self, identity: NodeIdentity) -> None:
        """Use this certificate from now on."""
        self._serving = identity.server_context()
        self._calling: dict[str, ssl.SSLContext] = {}
        for kind in (LANE, PASS, POST):
            self._calling[kind] = context = identity.client_context()
            context.set_alpn_protocols([kind])

    async def dial(self, peer: NodeName, member: Member, kind: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Look the name up, and call."""
        try:
            async with asyncio.timeout(DIAL_WITHIN_S):
                transport, _ = await asyncio.get_running_loop().create_connection(
                    lambda: protocol, member.host, member.mesh_port, ssl=self._calling[kind], server_hostname=peer
                )
        except UnicodeError:  # such as two dots in a row
            raise socket.gaierror(socket.EAI_NONAME, "not a name") from None
        return transport

    async def within(
        self, outer: asyncio.Transport, protocol: asyncio.Protocol, kind: str, peer: NodeName | None
    ) -> asyncio.Transport:
        """Shake hands inside another TLS connection."""
        if _FORCE_CLOSE_IS_BROKEN:
            outer._force_close = lambda _: outer.abort()  # type: ignore[attr-defined]  # private in asyncio
        tls = self._serving if peer is None else self._calling[kind]
        async with asyncio.timeout(DIAL_WITHIN_S):
            inner = await asyncio.get_running_loop().start_tls(
                outer, protocol, tls, server_side=peer is None, server_hostname=peer
            )
        if inner is None:
            raise ConnectionError("it hung up")
        return inner
