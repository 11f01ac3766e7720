"""Makes the files of raftos 0.2.6 durable, in their own format. Upstream calls no fsync, and rewrites them in place."""

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from appliance.common.errors import StateError
from appliance.system.files import (
    fsync_directory,
    quarantine_path,
    replace_durably,
    state_errors,
    write_atomically,
    write_fully,
)

_log = logging.getLogger(__name__)


def correct_storage(raftos: Any) -> None:
    """Patch the classes of raftos. The new methods raise StateError."""
    raftos.storage.FileDict.update = _update_values
    raftos.storage.Log.read = _read_entries
    raftos.storage.Log.write = _append_entry
    raftos.storage.Log.erase_from = _erase_entries


def adopt_files(directory: Path, address: str) -> None:
    """Name the node's files after its present address, as raftos expects. Raises StateError."""
    for suffix in (".storage", ".log"):
        expected = directory / (address.replace(":", "_") + suffix)
        found = sorted(directory.glob(f"*{suffix}"))
        if not found or expected in found:
            continue
        if len(found) > 1:
            raise StateError(f"{directory} has files of several earlier addresses; keep only those of the latest")
        replace_durably(found[0], expected)


def _update_values(storage: Any, values: Mapping[str, object]) -> None:
    """Write the term and the vote in one step."""
    content = {**storage.cache, **values}
    write_atomically(Path(storage.filename), storage.serializer.pack(content))
    storage.cache = content


def _read_entries(log: Any) -> list[Any]:
    """Read the log, and set aside a last line that a crash has left incomplete. No node has acknowledged that line."""
    path = Path(log.filename)
    with state_errors("read", path):
        content = path.read_bytes()
    *lines, torn = content.split(b"\n")

    try:
        entries = [log.serializer.unpack(line) for line in lines]
    except ValueError as error:
        raise StateError(
            f"{path} is damaged ({error})", remedy="move its directory away, and the node catches up"
        ) from None

    if torn:
        torn_path = quarantine_path(path)
        write_atomically(torn_path, torn)
        _log.warning("the last %d bytes of %s are incomplete; they were moved to %s", len(torn), path, torn_path.name)
    with state_errors("write", path), path.open("r+b") as file:
        file.truncate(len(content) - len(torn))
        os.fsync(file.fileno())  # a killed process may have left lines that are not durable
    fsync_directory(path.parent)
    return entries


def _append_entry(log: Any, term: int, command: object) -> dict[str, object]:
    entry = {"term": term, "command": command}
    path = Path(log.filename)
    with state_errors("write", path), path.open("ab", buffering=0) as file:
        write_fully(file.fileno(), _encode_line(log, entry))
        os.fdatasync(file.fileno())

    log.cache.append(entry)
    return entry


def _erase_entries(log: Any, index: int) -> None:
    kept = log.cache[: index - 1]
    write_atomically(Path(log.filename), [_encode_line(log, entry) for entry in kept])
    log.cache = kept


def _encode_line(log: Any, entry: object) -> bytes:
    return bytes(log.serializer.pack(entry)) + b"\n"
