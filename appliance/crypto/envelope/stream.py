"""The payload in chunks, each sealed with AES-256-GCM (the STREAM construction, as in the age file format).

A chunk's nonce is the stream's 7-byte prefix, the chunk's number (4 bytes, big-endian, from 0) and a byte that is 1 on
the last chunk and 0 on all others. So a chunk that is cut off, moved, doubled or appended fails to open. Every chunk
but the last is full; the last is not empty, except when it is the only one. Each envelope has one encoding only.
"""

from collections.abc import Callable, Iterable, Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from appliance.common.buffers import Content
from appliance.common.errors import RemoteError
from appliance.crypto.envelope.header import Header, format_header

# Measured: from 128 KiB on, the per-chunk cost in Python is lost in the noise; and a chunk stays in a core's cache.
CHUNK = 256 * 1024
TAG = 16
SEALED_CHUNK = CHUNK + TAG
_KEY_BYTES = 32
_PREFIX_BYTES = 7
_STREAM_LABEL = b"p2pfl-node/stream/1"
_MOST_CHUNKS = 2**32


def sealed_length(payload_length: int) -> int:
    """Return how many bytes a payload takes when it is sealed."""
    return payload_length + TAG * max(1, -(-payload_length // CHUNK))


def payload_length(sealed: int) -> int:
    """Return how many bytes a sealed payload holds.

    Raises:
        RemoteError: no payload has this sealed length.
    """
    chunks = max(1, -(-sealed // SEALED_CHUNK))
    length = sealed - TAG * chunks
    # The first case is a stream with no whole tag; the second one whose last chunk is empty, or is less than a tag.
    if length < 0 or (chunks > 1 and length <= (chunks - 1) * CHUNK) or chunks > _MOST_CHUNKS:
        raise RemoteError("envelope: cut short, or its last chunk is empty")
    return length


class ChunkCipher:
    """Seals and opens the chunks of one payload.

    Args:
        content_key: 32 bytes.
        header: of the envelope; authenticated with every chunk.
        length: of the payload.
    """

    def __init__(self, content_key: bytes, header: Header, length: int) -> None:
        hkdf = HKDF(algorithm=SHA256(), length=_KEY_BYTES + _PREFIX_BYTES, salt=header.salt, info=_STREAM_LABEL)
        derived = hkdf.derive(content_key)
        self._cipher, self._prefix = AESGCM(derived[:_KEY_BYTES]), derived[_KEY_BYTES:]
        self._head = format_header(header)
        self._last = max(1, -(-length // CHUNK)) - 1
        if self._last >= _MOST_CHUNKS:
            raise ValueError("the payload is too long for one envelope")

    def seal(self, number: int, chunk: Content) -> bytes:
        """Return a chunk, sealed."""
        return self._cipher.encrypt(self._nonce(number), chunk, self._head)

    def open(self, number: int, sealed: Content) -> bytes:
        """Return a chunk, opened. Raises RemoteError if it is not authentic, or has another number."""
        try:
            return self._cipher.decrypt(self._nonce(number), sealed, self._head)
        except InvalidTag:
            raise RemoteError("envelope: its content is not authentic") from None

    def _nonce(self, number: int) -> bytes:
        return self._prefix + number.to_bytes(4, "big") + (b"\x01" if number == self._last else b"\x00")


def chunks_of(parts: Iterable[Content]) -> Iterator[Content]:
    """Cut a payload into chunks. Only a chunk that lies across two parts, and the last one, are copied."""
    rest = bytearray()
    for part in parts:
        view = memoryview(part)
        while len(rest) + len(view) > CHUNK:
            missing = CHUNK - len(rest)
            yield rest + view[:missing] if rest else view[:missing]
            rest, view = bytearray(), view[missing:]
        rest += view
    yield rest


# Reads any part of an envelope's payload, wherever the envelope is kept: only the part that is read is in memory.


class PayloadReader:
    """Opens the chunks that a part lies in. The last one is kept, so reading in order opens each once.

    Only authentic bytes are returned. Whether the envelope is complete, only ``open_envelope`` checks.

    Args:
        read: returns the envelope's bytes from one place up to another.
        size: of the envelope.
        content_key: that of the header, 32 bytes.
    """

    def __init__(self, read: Callable[[int, int], bytes], size: int, content_key: bytes, header: Header) -> None:
        self._read = read
        self._start = header.size
        self._size = size
        self._cipher = ChunkCipher(content_key, header, payload_length(size - header.size))
        self._number, self._chunk = -1, b""

    def read(self, start: int, stop: int) -> bytes:
        """Return the payload's bytes from ``start`` up to ``stop``, which must lie in it.

        Raises:
            RemoteError: they are not what was sealed.
        """
        numbers = range(start // CHUNK, -(-stop // CHUNK))
        return b"".join(
            self._opened(number)[max(0, start - number * CHUNK) : stop - number * CHUNK] for number in numbers
        )

    def _opened(self, number: int) -> bytes:
        if number != self._number:
            begin = self._start + number * SEALED_CHUNK
            sealed = self._read(begin, min(begin + SEALED_CHUNK, self._size))
            self._chunk = self._cipher.open(number, sealed)
            self._number = number
        return self._chunk
