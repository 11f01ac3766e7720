"""Chunked AES-256-GCM encryption of a payload (the STREAM construction, as in the age file format).

A chunk's nonce is the stream's 7-byte prefix, the chunk index (4 bytes, big-endian, from 0) and a flag byte that is 1
only for the last chunk. Truncating, reordering, duplicating or appending chunks therefore fails authentication. The
encoding is canonical: every chunk but the last is full, and the last is empty only if it is the only one.
"""

from collections.abc import Callable, Iterable, Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from appliance.common.buffers import Content
from appliance.common.errors import RemoteError
from appliance.crypto.envelope.header import Header, format_header

# From 128 KiB upwards, Python's per-chunk overhead was too small to measure. This size still fits in a core's cache.
CHUNK = 256 * 1024
TAG = 16
SEALED_CHUNK = CHUNK + TAG
_KEY_BYTES = 32
_PREFIX_BYTES = 7
_STREAM_LABEL = b"p2pfl-node/stream/1"
_MOST_CHUNKS = 2**32


def sealed_length(payload_length: int) -> int:
    """Return the ciphertext length for a payload length."""
    return payload_length + TAG * max(1, -(-payload_length // CHUNK))


def payload_length(sealed: int) -> int:
    """Return the payload length for a ciphertext length.

    Raises:
        RemoteError: no payload has this ciphertext length.
    """
    chunks = max(1, -(-sealed // SEALED_CHUNK))
    length = sealed - TAG * chunks
    # Reject a stream without a complete tag, and one whose last chunk is empty or shorter than a tag.
    if length < 0 or (chunks > 1 and length <= (chunks - 1) * CHUNK) or chunks > _MOST_CHUNKS:
        raise RemoteError("envelope: truncated, or its last chunk is empty")
    return length


class ChunkCipher:
    """Encrypts and decrypts the chunks of one payload.

    Args:
        content_key: 32 bytes.
        header: the envelope header, authenticated with every chunk.
        length: the payload length.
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
        """Encrypt one chunk."""
        return self._cipher.encrypt(self._nonce(number), chunk, self._head)

    def open(self, number: int, sealed: Content) -> bytes:
        """Decrypt one chunk. Raises RemoteError if it was modified or belongs at another index."""
        try:
            return self._cipher.decrypt(self._nonce(number), sealed, self._head)
        except InvalidTag:
            raise RemoteError("envelope: its content is not authentic") from None

    def _nonce(self, number: int) -> bytes:
        return self._prefix + number.to_bytes(4, "big") + (b"\x01" if number == self._last else b"\x00")


def chunks_of(parts: Iterable[Content]) -> Iterator[Content]:
    """Split a payload into chunks. Only the last chunk and chunks that span two parts are copied."""
    rest = bytearray()
    for part in parts:
        view = memoryview(part)
        while len(rest) + len(view) > CHUNK:
            missing = CHUNK - len(rest)
            yield rest + view[:missing] if rest else view[:missing]
            rest, view = bytearray(), view[missing:]
        rest += view
    yield rest


class PayloadReader:
    """Random access to an envelope's payload, decrypting only the chunks that are read.

    The most recent chunk is cached, so sequential reads decrypt each chunk once. All returned bytes are authenticated,
    but only ``open_envelope`` checks that the envelope is complete.

    Args:
        read: returns the envelope's bytes between two offsets.
        size: the envelope's length.
        content_key: the 32-byte key that belongs to the header.
    """

    def __init__(self, read: Callable[[int, int], bytes], size: int, content_key: bytes, header: Header) -> None:
        self._read = read
        self._start = header.size
        self._size = size
        self._cipher = ChunkCipher(content_key, header, payload_length(size - header.size))
        self._number, self._chunk = -1, b""

    def read(self, start: int, stop: int) -> bytes:
        """Return the payload from ``start`` to ``stop``. The range must lie within the payload.

        Raises:
            RemoteError: a chunk fails authentication.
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
