"""Verifies the files that a round reads repeatedly, without hashing them each time."""

import threading

from appliance.common.ids import Digest, compute_digest
from appliance.common.zero_copy import CHUNK_BYTES, Buffer

_MAX_COPIES = 2
"""A round reads its base model and its masked sum."""


class VerifiedCopies:
    """Keeps the content of the files that were hashed last. Thread-safe.

    Comparing a file with its copy is several times faster than hashing it. Unlike a comparison of timestamps, it also
    detects damage that the file system has not noticed.
    """

    def __init__(self) -> None:
        self._copies: dict[Digest, bytes] = {}
        self._lock = threading.Lock()

    def verify(self, digest: Digest, file: Buffer) -> bool:
        """Read the whole file, and return whether it matches the digest. It must be small enough for memory."""
        copy = self._copies.get(digest)
        if copy is not None and _is_equal(file, copy):
            return True

        # The hash decides after a mismatch too, because the copy may be what is damaged.
        content = bytes(file[:])
        if compute_digest(content) != digest:
            return False

        with self._lock:
            self._copies[digest] = content
            if len(self._copies) > _MAX_COPIES:
                oldest = next(iter(self._copies))
                del self._copies[oldest]
        return True

    def discard(self, digest: Digest) -> None:
        """Release the copy of a file, if there is one."""
        with self._lock:
            self._copies.pop(digest, None)


def _is_equal(file: Buffer, copy: bytes) -> bool:
    if len(file) != len(copy):
        return False
    for start in range(0, len(copy), CHUNK_BYTES):
        chunk = file[start : start + CHUNK_BYTES]
        if not copy.startswith(chunk, start):
            return False
    return True
