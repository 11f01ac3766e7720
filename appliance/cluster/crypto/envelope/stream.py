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


def _count_chunks(length: int, chunk_bytes: int) -> int:
    """Return the number of chunks in a stream of ``length`` bytes. An empty stream has one chunk."""
    rounded_up = (length + chunk_bytes - 1) // chunk_bytes
    return max(1, rounded_up)


def sealed_length(payload_length: int) -> int:
    """Return the ciphertext length for a payload length."""
    return payload_length + TAG_BYTES * _count_chunks(payload_length, CHUNK_BYTES)


def payload_length(sealed: int) -> int:
    """Return the payload length for a ciphertext length.

    Raises:
        RemoteError: no payload has this ciphertext length.
    """
    chunks = _count_chunks(sealed, SEALED_CHUNK_BYTES)
    length = sealed - TAG_BYTES * chunks

    last_chunk_length = length - (chunks - 1) * CHUNK_BYTES
    has_truncated_tag = last_chunk_length < 0
    has_needless_chunk = last_chunk_length == 0 and chunks > 1
    if has_truncated_tag or has_needless_chunk or chunks > _MAX_CHUNKS:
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
        self._cipher = AESGCM(derived[:_KEY_BYTES])
        self._prefix = derived[_KEY_BYTES:]
        self._associated_data = format_header(header)

        self._last_index = _count_chunks(length, CHUNK_BYTES) - 1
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
        last_chunk_flag = b"\x01" if index == self._last_index else b"\x00"
        return self._prefix + index.to_bytes(4, "big") + last_chunk_flag


def split_into_chunks(parts: Iterable[BytesLike]) -> Iterator[BytesLike]:
    """Split a payload into chunks. Only the last chunk and chunks that span two parts are copied."""
    pending = bytearray()
    for part in parts:
        view = memoryview(part)
        while len(pending) + len(view) > CHUNK_BYTES:
            missing = CHUNK_BYTES - len(pending)
            if pending:
                yield pending + view[:missing]
            else:
                yield view[:missing]
            pending = bytearray()
            view = view[missing:]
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
        self._cached_index = -1  # no chunk has this index
        self._cached_chunk = b""

    def read(self, start: int, stop: int) -> bytes:
        """Return the payload from ``start`` to ``stop``. The range must lie within the payload.

        Raises:
            RemoteError: a chunk fails authentication.
        """
        first_index = start // CHUNK_BYTES
        stop_index = (stop + CHUNK_BYTES - 1) // CHUNK_BYTES  # rounded up

        pieces = []
        for index in range(first_index, stop_index):
            chunk = self._decrypt_chunk(index)
            chunk_offset = index * CHUNK_BYTES
            start_in_chunk = max(0, start - chunk_offset)
            stop_in_chunk = stop - chunk_offset
            pieces.append(chunk[start_in_chunk:stop_in_chunk])
        return b"".join(pieces)

    def _decrypt_chunk(self, index: int) -> bytes:
        if index != self._cached_index:
            begin = self._start + index * SEALED_CHUNK_BYTES
            end = min(begin + SEALED_CHUNK_BYTES, self._size)
            sealed = self._read(begin, end)
            self._cached_chunk = self._cipher.open(index, sealed)
            self._cached_index = index
        return self._cached_chunk
