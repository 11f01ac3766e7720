"""Gives a task a working directory if Landlock lets it create nothing in the one where the trainer was started."""

import contextlib
import json
import os
from pathlib import Path

from appliance.trainer.confinement.landlock_rules import LandlockRules

_VARIABLE = "P2PFL_CLOSED_DIRECTORY"
"""Holds the directory and the names of its entries, which the confined process may be unable to list."""
_MAX_VARIABLE_LENGTH = 100_000
"""Linux starts no process with a variable of more than 128 KiB."""


def describe_closed_directory(rules: LandlockRules, directory: Path) -> dict[str, str]:
    """Return the variable for ``find_closed_entries``, if only these rules keep code from creating a file there."""
    with contextlib.suppress(OSError):
        real = directory.resolve()
        if rules.is_closed(real) and os.access(real, os.W_OK, effective_ids=True):
            text = json.dumps({str(real): os.listdir(real)})
            if len(text) <= _MAX_VARIABLE_LENGTH:
                return {_VARIABLE: text}
    return {}


def find_closed_entries() -> list[Path]:
    """Return the entries of the working directory if this process can't add one; otherwise nothing."""
    closed = json.loads(os.environ.get(_VARIABLE, "{}"))
    if not closed:
        return []
    directory = Path.cwd()
    return [directory / name for name in closed.get(str(directory), [])]


def enter_substitute(substitute: Path, entries: list[Path]) -> None:
    """Change to a directory with a link to each entry, so that relative paths still find them. Raises OSError."""
    substitute.mkdir(mode=0o700, parents=True, exist_ok=True)
    link_entries(substitute, entries)
    os.chdir(substitute)


def link_entries(substitute: Path, entries: list[Path]) -> None:
    """Link each entry whose name is free, and remove the links whose entries are gone. Raises OSError."""
    for link in list(substitute.iterdir()):
        with contextlib.suppress(FileNotFoundError):  # another process has removed it
            if link.is_symlink() and not os.path.lexists(substitute / link.readlink()):
                link.unlink()
    for entry in entries:
        with contextlib.suppress(FileExistsError):
            (substitute / entry.name).symlink_to(entry)
