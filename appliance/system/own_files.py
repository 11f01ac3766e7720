"""Finds and removes this program's files in a directory that may also hold a site's own files."""

import re
from pathlib import Path

_TEMPORARY_FILE = r"\..+\.[a-z0-9_]{8}\.tmp"
"""What an interrupted ``write_atomically`` leaves."""


def find_own_files(directory: Path, pattern: str) -> list[Path]:
    """Return the files of a directory whose whole names match a regular expression."""
    return [path for path in directory.glob("*") if re.fullmatch(pattern, path.name) and path.is_file()]


def remove_own_files(directory: Path, pattern: str) -> bool:
    """Remove the matching files, and the directory if it is then empty; return whether any matched. Raises OSError."""
    if directory.is_symlink() or not directory.is_dir():
        return False

    files = find_own_files(directory, f"{pattern}|{_TEMPORARY_FILE}")
    for path in files:
        path.unlink(missing_ok=True)

    if not any(directory.iterdir()):
        directory.rmdir()
    return bool(files)
