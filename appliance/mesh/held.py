"""A connection between two owners: the bytes that come meanwhile are kept for the next owner."""

import asyncio

_MOST_BYTES = 64 * 1024


class BufferedConnection(asyncio.Protocol):
    """Keeps the bytes that come until somebody takes the connection over.

    Attributes:
        transport: the connection, once it is made.
    """

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self._content = bytearray()
        self._news = asyncio.Event()
        self._is_made = self._is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The connection begins (asyncio.Protocol)."""
        self.transport = transport  # type: ignore[assignment]  # TLS over TCP is a Transport
        self._is_made = True
        self.data_received(b"")  # inside another TLS connection, the first bytes can come before this

    def data_received(self, data: bytes) -> None:
        """Keep the bytes (asyncio.Protocol)."""
        self._content += data
        self._news.set()
        if self._is_made and len(self._content) > _MOST_BYTES:
            self.transport.pause_reading()

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 - asyncio's signature
        """The connection has ended (asyncio.Protocol)."""
        self._is_lost = True
        self._news.set()

    async def take(self, count: int) -> bytes:
        """Return the next bytes. Raises ConnectionError if the connection ends before."""
        while len(self._content) < count:
            if self._is_lost:
                raise ConnectionResetError("it hung up")
            self._news.clear()
            await self._news.wait()
        taken = bytes(self._content[:count])
        del self._content[:count]
        return taken

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Give the connection to its next owner, with what has come. Raises ConnectionError if it has ended."""
        if self._is_lost:
            raise ConnectionResetError("it hung up")
        transport = self.transport
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        owner = transport.get_protocol()  # the next one may have passed it on
        if self._content and isinstance(owner, asyncio.Protocol):
            owner.data_received(bytes(self._content))
        transport.resume_reading()
