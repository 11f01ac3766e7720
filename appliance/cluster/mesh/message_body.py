"""Receives the body of a message, whether a peer pushes it or this node pulls it.

Large bodies are spooled to files. A message can be as large as a model, and all peers may send one at once, which could
exceed the node's memory. The kernel caches a file's pages only while memory is available.
"""

import asyncio
from collections.abc import Callable

from appliance.cluster.mesh.headers import LARGE_MESSAGE_TYPES, MAX_SMALL_MESSAGE_BYTES, MessageHeaders, build_headers
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.zero_copy import BytesLike
from appliance.protocol.messages import MeshMessage, decode_mesh
from appliance.system.temp_files import SpoolFile

SPOOL_THRESHOLD_BYTES = 16 * 1024 * 1024
"""Messages of at least this size are spooled to a file."""

OnMessage = Callable[[NodeName, MeshMessage], None]
MessageFilter = Callable[[NodeName, MessageHeaders], str | None]
"""Filters a message by its sender and headers. Returns None to accept it, or the reason to ignore it (for debug logs).

An ignored message is still read in full, and gets the same response as an accepted one. Otherwise a network observer
would see which node an encrypted envelope is meant for. Raising RemoteError rejects the message.
"""


Spool = Callable[[int], SpoolFile]
"""Creates a ``SpoolFile`` for this many bytes. Blocks; raises StateError."""


class BodyBuffer:
    """The buffer for a body of known length, in memory or in a file."""

    def __init__(self, length: int, spool: Spool | None) -> None:
        """If ``spool`` is None, the body stays in memory regardless of its length."""
        self._length = length
        self._spool = spool if length >= SPOOL_THRESHOLD_BYTES else None
        self._file: SpoolFile | None = None
        memory_bytes = length if self._spool is None else 0
        self._memory = memoryview(bytearray(memory_bytes))
        self._filled = 0

    async def write(self, chunk: BytesLike) -> None:
        """Append a chunk. Raises StateError."""
        if self._spool is None:
            end = self._filled + len(chunk)
            self._memory[self._filled : end] = chunk
            self._filled = end
            return

        if self._file is None:
            self._file = await asyncio.to_thread(self._spool, self._length)
        await asyncio.to_thread(self._file.write, chunk)

    def content(self) -> memoryview:
        """Return the body, which must be complete. Raises StateError."""
        return self._memory if self._file is None else self._file.content()

    def decode(self, headers: MessageHeaders) -> MeshMessage:
        """Return the complete message. Raises RemoteError if it is malformed or does not match its headers."""
        message = decode_mesh(self.content())
        if build_headers(message) != headers:
            raise RemoteError("sent a message that does not match its HTTP headers")
        return message


def check_length(headers: MessageHeaders, length: int) -> None:
    """Raise RemoteError if a message of this type can't be that long."""
    if length > MAX_SMALL_MESSAGE_BYTES and headers.type not in LARGE_MESSAGE_TYPES:
        raise RemoteError("sent a message that is too large for its type")
