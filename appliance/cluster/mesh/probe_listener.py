"""Answers the members' probes in place of a node that is not running."""

import asyncio
import socket
from collections.abc import Collection
from typing import Self

from aiohttp import web

from appliance.cluster.mesh.limits import EvictingSet
from appliance.cluster.mesh.listener import Connection, TlsAcceptor
from appliance.cluster.mesh.misbehaviour_log import PeerFaultLog
from appliance.cluster.mesh.probe import PROBE_PATH, answer_probe, get_probe_sizes
from appliance.cluster.mesh.tcp import OpenSockets
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.clock import system_clock
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName

_MAX_CONNECTIONS_PER_MEMBER = 4


class ProbeListener:
    """An async context manager that answers probes, and closes every other connection.

    Attributes:
        probed_by: the members whose tests have got large packets through in both directions.
    """

    def __init__(self, identity: NodeIdentity, members: Collection[NodeName]) -> None:
        self.probed_by: set[NodeName] = set()
        self._members = members
        self._sockets = OpenSockets()
        self._connections: EvictingSet[Connection] = EvictingSet(per_group=_MAX_CONNECTIONS_PER_MEMBER)
        self._probing: set[Connection] = set()
        self._sent_padding_on: set[Connection] = set()

        self.fault_log = PeerFaultLog(system_clock)
        self._http = web.Server(self._handle_request, handler_cancellation=True)
        self._acceptor = TlsAcceptor(
            tls=identity.server_context(),
            members=len(members),
            connection_factory=self._create_connection,
            fault_log=self.fault_log,
            clock=system_clock,
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._acceptor.close()
        await self._sockets.close()

    async def listen(self, host: str, port: int) -> None:
        """Start listening. Raises OSError."""
        await self._acceptor.open(host, port)

    @property
    def is_busy(self) -> bool:
        """Whether a member is probing."""
        return bool(self._probing)

    def _create_connection(self, sock: socket.socket, source: str) -> Connection:
        self._sockets.add(sock)
        return Connection(self._http, sock, source, observer=self)

    async def _handle_request(self, request: web.BaseRequest) -> web.Response:
        connection = request.protocol
        assert isinstance(connection, Connection)  # noqa: S101 - see _create_connection
        [peer] = connection.names
        if peer not in self._members:
            return web.Response(status=403)

        try:
            if request.method == "POST" and request.path == PROBE_PATH:
                return await self._answer(request, connection, peer)
        except (RemoteError, ConnectionError, web.RequestPayloadError):
            pass

        # The request may be a running node's message, which that node would count as delivered if it got the response.
        connection.abort()
        return web.Response(status=503)

    async def _answer(self, request: web.BaseRequest, connection: Connection, peer: NodeName) -> web.Response:
        self._probing.add(connection)
        response = await answer_probe(request, is_checking=True)

        # A further probe on the same connection shows that the padding of the earlier reply has arrived.
        if connection in self._sent_padding_on:
            self.probed_by.add(peer)
        _, reply_bytes = get_probe_sizes(request)
        if reply_bytes:
            self._sent_padding_on.add(connection)
        return response

    # --- ConnectionObserver ------------------------------------------------------------------------------------------

    def on_authenticated(self, connection: Connection) -> None:
        peer = connection.names[0]
        if peer not in self._members:
            return

        self._acceptor.release(connection)
        evicted = self._connections.add(connection, group=peer)
        for oldest in evicted:
            oldest.abort()

    def on_protocol_switch(self, connection: Connection, transport: asyncio.Transport, alpn: str) -> None:  # noqa: ARG002 - the observer's signature
        self._acceptor.release(connection)
        transport.set_protocol(asyncio.Protocol())
        transport.abort()

    def on_closed(self, connection: Connection) -> None:
        self._acceptor.release(connection)
        self._connections.discard(connection)
        self._probing.discard(connection)
        self._sent_padding_on.discard(connection)

    def on_bad_request(self, connection: Connection, reason: str) -> None:
        self.fault_log.warn(connection.names[0], reason)
