"""Opens the TCP connections of a node, directly or through a proxy, and closes all of its sockets when it stops."""

import asyncio
import contextlib
import errno
import os
import re
import socket
import weakref
from collections.abc import AsyncIterator, Mapping, Sequence

import aiohappyeyeballs

from appliance.cluster.mesh.proxy import Proxy, ProxyError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Member, split_host_port

DIAL_TIMEOUT_S = 3.0
"""The time for a TCP handshake with a peer."""
SLOW_TIMEOUT_S = 15.0
"""The time for each step that involves a proxy, and for DNS, whose second server is asked after five seconds."""
_HAPPY_EYEBALLS_DELAY_S = 0.25
"""The time after which the next address is tried too (RFC 8305, section 8)."""
_CLOSE_POLLS = 100
_CLOSE_POLL_S = 0.005


class OutboundOnlyError(ConnectionRefusedError):
    """The peer has declared that it accepts no connections."""

    def __init__(self) -> None:
        super().__init__("it is outbound only, and has not connected to this node")


class OpenSockets:
    """The sockets of a mesh, and its connection attempts that are in progress."""

    def __init__(self) -> None:
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._attempts: set[asyncio.Timeout] = set()
        self._is_closed = False

    def add(self, sock: socket.socket) -> None:
        self._sockets.add(sock)

    @contextlib.asynccontextmanager
    async def attempt(self, seconds: float) -> AsyncIterator[None]:
        """Raise TimeoutError after this time, or as soon as ``close`` is called."""
        if self._is_closed:
            raise TimeoutError

        async with asyncio.timeout(seconds) as timeout:
            self._attempts.add(timeout)
            try:
                yield
            finally:
                self._attempts.remove(timeout)

    async def close(self) -> None:
        """Close every socket, in any state."""
        self._is_closed = True
        loop = asyncio.get_running_loop()
        for timeout in self._attempts:
            if not timeout.expired():
                timeout.reschedule(loop.time())

        for _ in range(_CLOSE_POLLS):
            if not self._attempts:
                open_sockets = [sock for sock in self._sockets if sock.fileno() >= 0]
                if not open_sockets:
                    return
                for sock in open_sockets:
                    # Abort the TCP transport: a TLS transport ignores ``abort`` once it has been closed twice.
                    transport = loop._transports.get(sock.fileno())  # type: ignore[attr-defined]  # private in asyncio
                    if transport is not None:
                        transport.abort()
            await asyncio.sleep(_CLOSE_POLL_S)


class TcpDialer:
    """Connects to members. Names are resolved for each connection, by the proxy if there is one.

    Args:
        addresses: this site's overrides of the members' addresses, as ``host:port``.
    """

    def __init__(self, proxy: Proxy | None = None, addresses: Mapping[NodeName, str] | None = None) -> None:
        self.sockets = OpenSockets()
        self._proxy = proxy
        self._addresses = addresses or {}

    def get_address(self, peer: NodeName, member: Member) -> tuple[str, int]:
        """Return the host and the port at which this site reaches a member."""
        if peer in self._addresses:
            return split_host_port(self._addresses[peer])
        return member.host, member.mesh_port

    def get_proxy(self, host: str, port: int) -> Proxy | None:
        """Return the proxy for an address, or None if it is dialed directly."""
        if self._proxy is not None and self._proxy.applies_to(host, port):
            return self._proxy
        return None

    async def connect(self, peer: NodeName, member: Member, max_segment: int = 0) -> socket.socket:
        """Return a socket that is connected to a member. Raises OSError.

        Args:
            max_segment: limits the TCP segments in both directions to this many bytes, unless it is 0.
        """
        if member.is_outbound_only:
            raise OutboundOnlyError

        host, port = self.get_address(peer, member)
        _check_name(host)
        proxy = self.get_proxy(host, port)
        if proxy is None:
            return await self._connect(host, port, DIAL_TIMEOUT_S, max_segment)

        try:
            sock = await self._connect(proxy.host, proxy.port, SLOW_TIMEOUT_S, max_segment)
        except OSError as error:
            raise ProxyError("proxy-unreachable", f"{proxy.address}: {_describe(error)}") from None

        try:
            async with self.sockets.attempt(SLOW_TIMEOUT_S):
                await proxy.open_tunnel(sock, host, port)
        except BaseException as error:
            sock.close()
            if isinstance(error, OSError) and not isinstance(error, ProxyError):
                raise ProxyError("proxy-gateway", f"{proxy.address}: {_describe(error)}") from None
            raise
        return sock

    async def resolve(self, host: str, port: int) -> Sequence[aiohappyeyeballs.AddrInfoType]:
        """Return the result of ``getaddrinfo``. Raises socket.gaierror."""
        _check_name(host)
        with contextlib.suppress(socket.gaierror):  # an IP address needs no thread
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

        try:
            async with self.sockets.attempt(SLOW_TIMEOUT_S):
                return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except TimeoutError:
            raise socket.gaierror(socket.EAI_AGAIN, "DNS does not answer") from None

    async def _connect(self, host: str, port: int, seconds: float, max_segment: int) -> socket.socket:
        """Return a socket that is connected to whichever address of the host answers first. Raises OSError."""
        created: list[socket.socket] = []

        def create_socket(address: aiohappyeyeballs.AddrInfoType) -> socket.socket:
            family, socket_type, protocol, _, _ = address
            sock = socket.socket(family, socket_type, protocol)
            created.append(sock)
            self.sockets.add(sock)
            if max_segment:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, max_segment)
            return sock

        addresses = await self.resolve(host, port)
        last_address_delay_s = _HAPPY_EYEBALLS_DELAY_S * (len(addresses) - 1)
        try:
            async with self.sockets.attempt(seconds + last_address_delay_s):
                return await aiohappyeyeballs.start_connection(
                    addresses, happy_eyeballs_delay=_HAPPY_EYEBALLS_DELAY_S, socket_factory=create_socket
                )
        except BaseException:
            for sock in created:  # one may have connected just as this task was cancelled
                sock.close()
            raise


def _check_name(host: str) -> None:
    try:
        host.encode("idna")
    except UnicodeError:  # e.g. two consecutive dots
        raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from None


def find_os_error_text(error: BaseException | None) -> str | None:
    """Return the system's text for an error, such as "connection refused", or None if it has no error number."""
    # If the host has several addresses, all their errors are joined into one message.
    match = re.search(r"\[Errno (\d+)\]", str(error))
    if match is None:
        return None
    error_number = int(match[1])
    text = os.strerror(error_number)
    return text[0].lower() + text[1:]


def _describe(error: OSError) -> str:
    """Describe a failure to use the proxy. An error without an error number is described as a timeout."""
    if isinstance(error, socket.gaierror):
        return "unknown host"
    return find_os_error_text(error) or os.strerror(errno.ETIMEDOUT).lower()
