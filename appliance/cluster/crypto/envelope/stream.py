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

from appliance.cluster.crypto.envelope.header import Header, format_header
from appliance.common.errors import RemoteError
from appliance.common.zero_copy import BytesLike

# From 128 KiB upwards, Python's per-chunk overhead was too small to measure. This size still fits in a core's cache.
CHUNK_BYTES = 256 * 1024
TAG_BYTES = 16
SEALED_CHUNK_BYTES = CHUNK_BYTES + TAG_BYTES
_KEY_BYTES = 32
_PREFIX_BYTES = 7
_STREAM_LABEL = b"p2pfl-node/stream/1"
_MAX_CHUNKS = 2**32


def sealed_length(payload_length: int) -> int:
    """Return the ciphertext length for a payload length."""
    return payload_length + TAG_BYTES * max(1, -(-payload_length // CHUNK_BYTES))


def payload_length(sealed: int) -> int:
    """Return the payload length for a ciphertext length.

    Raises:
        RemoteError: no payload has this ciphertext length.
    """
    chunks = max(1, -(-sealed // SEALED_CHUNK_BYTES))
    length = sealed - TAG_BYTES * chunks
    # Reject a stream without a complete tag, and one whose last chunk is empty or shorter than a tag.
    if length < 0 or (chunks > 1 and length <= (chunks - 1) * CHUNK_BYTES) or chunks > _MAX_CHUNKS:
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
        self._associated_data = format_header(header)
        self._last_index = max(1, -(-length // CHUNK_BYTES)) - 1
        if self._last_index >= _MAX_CHUNKS:
            raise ValueError("the payload is too long for one envelope")

    def seal(self, index: int, chunk: BytesLike) -> bytes:
        """Encrypt one chunk."""
        return self._cipher.encrypt(self._nonce(index), chunk, self._associated_data)

    def open(self, index: int, sealed: BytesLike) -> bytes:
        """Decrypt one chunk. Raises RemoteError if it was modified or belongs at another index."""
        try:
            return self._cipher.decrypt(self._nonce(index), sealed, self._associated_data)
        except InvalidTag:
            raise RemoteError("envelope: its content is not authentic") from None

    def _nonce(self, index: int) -> bytes:
        return self._prefix + index.to_bytes(4, "big") + (b"\x01" if index == self._last_index else b"\x00")


def split_into_chunks(parts: Iterable[BytesLike]) -> Iterator[BytesLike]:
    """Split a payload into chunks. Only the last chunk and chunks that span two parts are copied."""
    pending = bytearray()
    for part in parts:
        view = memoryview(part)
        while len(pending) + len(view) > CHUNK_BYTES:
            missing = CHUNK_BYTES - len(pending)
            yield pending + view[:missing] if pending else view[:missing]
            pending, view = bytearray(), view[missing:]
        pending += view
    yield pending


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
        self._cached_index, self._cached_chunk = -1, b""

    def read(self, start: int, stop: int) -> bytes:
        """Return the payload from ``start`` to ``stop``. The range must lie within the payload.

        Raises:
            RemoteError: a chunk fails authentication.
        """
        indices = range(start // CHUNK_BYTES, -(-stop // CHUNK_BYTES))
        return b"".join(
            self._decrypt_chunk(index)[max(0, start - index * CHUNK_BYTES) : stop - index * CHUNK_BYTES]
            for index in indices
        )

    def _decrypt_chunk(self, index: int) -> bytes:
        if index != self._cached_index:
            begin = self._start + index * SEALED_CHUNK_BYTES
            sealed = self._read(begin, min(begin + SEALED_CHUNK_BYTES, self._size))
            self._cached_chunk = self._cipher.open(index, sealed)
            self._cached_index = index
        return self._cached_chunk
