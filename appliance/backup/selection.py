"""Applies the table of stored paths to an unpacked backup, and selects the paths that a restore installs."""

import os
from collections.abc import Iterator
from pathlib import Path

from appliance.backup.file_access import copy_owner
from appliance.backup.stored_paths import STORED_PATHS, Keep, Merge, Replace, find_stored_path, has_rows_below


def select_paths(area: str, staged: Path, target: Path) -> list[str]:
    """Merge the records in ``target`` into ``staged``, and return the relative paths to replace.

    Raises OSError. A damaged record is quarantined, as by its usual reader.
    """
    names = [row.pattern for row in STORED_PATHS if row.parts[0] == area and row.action == Replace(always=True)]
    names += _select_entries(area, staged, target)
    return [name.removeprefix(f"{area}/") for name in dict.fromkeys(names)]


def _select_entries(directory: str, staged: Path, target: Path) -> Iterator[str]:
    for entry in sorted(os.listdir(staged)):
        name = f"{directory}/{entry}"
        new = staged / entry
        current = target / entry
        if current.is_symlink():  # root must not follow it
            yield name
        elif has_rows_below(name) and new.is_dir() and current.is_dir():
            yield from _select_entries(name, new, current)
        elif _prepare_replacement(name, new, current):
            yield name


def _prepare_replacement(name: str, new: Path, current: Path) -> bool:
    """Merge a file if the table says so, and return whether the staged path replaces the machine's."""
    row = find_stored_path(name)
    if row is None or not new.is_file() or not current.is_file():
        return True

    match row.action:
        case Keep(version):
            return version is not None and version(new) > version(current)
        case Merge(add) if add is not None:
            add(new, current)
            copy_owner(new, current.parent)
    return True
