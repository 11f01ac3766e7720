"""Reads and writes files that are too large for memory."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from appliance.cluster.consensus import wal
from appliance.system.files import fsync_directory, state_error

_HEADER_BYTES = len(wal.encode_frame(b""))
_LENGTH_FIELD = slice(4, 8)


def read_frames(stream: BinaryIO, size: int) -> Iterator[tuple[bytes, int]]:
    """Yield the payload and end offset of each frame in the first ``size`` bytes, until one is not intact."""
    end = 0
    while end + _HEADER_BYTES <= size:
        header = stream.read(_HEADER_BYTES)
        length = int.from_bytes(header[_LENGTH_FIELD], "little")
        end += _HEADER_BYTES + length
        if end > size or (payload := wal.decode_frame(header + stream.read(length), 0)[0]) is None:
            return
        yield payload, end


def write_stream(path: Path, parts: Iterable[bytes], mode: int = 0o600) -> None:
    """Replace a file durably. After any error, also one that ``parts`` raises, it is unchanged. Raises StateError."""
    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}.tmp")
    try:
        with temporary.open("xb") as stream:
            os.fchmod(stream.fileno(), mode)
            stream.writelines(parts)
            stream.flush()
            os.fsync(stream.fileno())
        os.replace(temporary, path)
    except OSError as error:
        raise state_error("write", path, error) from error
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
    fsync_directory(path.parent)


def remove_leftovers(path: Path) -> None:
    """Remove the temporary files of a ``write_stream`` that a crash has interrupted."""
    for leftover in path.parent.glob(f".{path.name}.{'[0-9a-f]' * 8}.tmp"):
        with contextlib.suppress(OSError):
            leftover.unlink()
