"""A seekable copy of a pipe, because a ZIP archive is read from its end, and may not fit in memory."""

import contextlib
import io
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from appliance.common.errors import OperatorError

_CHUNK_BYTES = 2**20
_BLOCK_BYTES = 16
_LARGE_FILES_DIR = "/var/tmp"  # noqa: S108 - only for tempfile; /tmp is often in memory


def _apply_keystream(key: bytes, offset: int, content: bytes) -> bytes:
    block, skipped = divmod(offset, _BLOCK_BYTES)
    cipher = Cipher(AES(key), CTR(block.to_bytes(_BLOCK_BYTES))).encryptor()
    cipher.update(bytes(skipped))
    return cipher.update(content)


class _DecryptingReader(io.RawIOBase):
    def __init__(self, file: IO[bytes], key: bytes) -> None:
        self._file, self._key = file, key

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return self._file.seek(offset, whence)

    def readinto(self, buffer: Any, /) -> int:
        content = _apply_keystream(self._key, self._file.tell(), self._file.read(len(buffer)))
        buffer[: len(content)] = content
        return len(content)


@contextlib.contextmanager
def spool(stream: IO[bytes]) -> Iterator[IO[bytes]]:
    """Copy a stream to an unnamed file, encrypted with a key that is never stored. Raises OperatorError."""
    key = os.urandom(32)
    default = _LARGE_FILES_DIR if os.access(_LARGE_FILES_DIR, os.W_OK) else "/tmp"  # noqa: S108 - only for tempfile
    directory = Path(os.environ.get("TMPDIR") or default)
    with contextlib.ExitStack() as stack:
        try:
            file = stack.enter_context(tempfile.TemporaryFile(dir=directory, buffering=0))
            with open(file.fileno(), "wb", closefd=False) as writer:
                while chunk := stream.read(_CHUNK_BYTES):
                    writer.write(_apply_keystream(key, writer.tell(), chunk))
            file.seek(0)
        except OSError as error:
            raise OperatorError(
                f"nothing was restored: the input can't be copied to {directory}: {error.strerror}; "
                "set TMPDIR to a directory with room for the backup"
            ) from None
        yield stack.enter_context(io.BufferedReader(_DecryptingReader(file, key)))
