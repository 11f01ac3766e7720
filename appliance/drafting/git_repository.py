"""Reads what decides, besides ``.gitignore``, which files a Git repository ignores. Git need not be installed."""

import os
import re
import shlex
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_SECTION = re.compile(r"\s*\[([^\]]*)\]")
_MAX_INCLUDE_DEPTH = 10
_INDEX_HEADER = struct.Struct(">4sII")
_STAT_BYTES = 40
_EXTENDED_FLAG = 0x4000


@dataclass(frozen=True, slots=True)
class Repository:
    """A work tree's settings.

    Attributes:
        exclude_files: the user's and the repository's files of patterns, by ascending precedence. They may not exist.
        tracked: the files in the index.
    """

    exclude_files: tuple[Path, ...]
    tracked: frozenset[Path]


def read_repository(root: Path) -> Repository | None:
    """Return the repository whose work tree begins at this directory; None if there is none."""
    git_dir = root / ".git"
    if not os.path.exists(git_dir):
        return None
    if os.path.isfile(git_dir):  # a submodule, or a linked work tree
        git_dir = root / _read_text(git_dir).removeprefix("gitdir:").strip()
    common_dir = git_dir / _read_text(git_dir / "commondir").strip()

    home = Path(os.path.expanduser("~"))
    user_dir = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config", "git")
    user_files = [user_dir / "config", home / ".gitconfig"]
    if replacement := os.environ.get("GIT_CONFIG_GLOBAL"):
        user_files = [Path(replacement)]

    config: dict[str, str] = {}
    for file in (Path("/etc/gitconfig"), *user_files, common_dir / "config"):
        config.update(_read_config(file))

    user_excludes = os.path.expanduser(config.get("core.excludesfile", user_dir / "ignore"))
    hash_bytes = 32 if config.get("extensions.objectformat") == "sha256" else 20
    try:
        tracked = frozenset(root / name for name in _read_index(git_dir / "index", hash_bytes))
    except (OSError, ValueError, IndexError, struct.error):  # the patterns alone omit more files, never fewer
        tracked = frozenset()
    return Repository(exclude_files=(root / user_excludes, common_dir / "info/exclude"), tracked=tracked)


def _read_text(file: Path) -> str:
    """Return a file's text; "" if it is missing, or belongs to another user."""
    try:
        return file.read_text(encoding="utf-8-sig", errors="surrogateescape")
    except OSError:
        return ""


def _read_config(file: Path, depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the keys and values of a configuration file and its unconditional includes. Keys are in lower case."""
    section = ""
    for line in _read_text(file).splitlines():
        setting = line
        if header := _SECTION.match(line):
            section = header[1]
            setting = line[header.end() :]

        name, _, text = setting.partition("=")
        key = f"{section}.{name.strip()}".lower()
        value = _unquote(text)
        if key == "include.path" and depth < _MAX_INCLUDE_DEPTH:
            yield from _read_config(file.parent / os.path.expanduser(value), depth + 1)
        else:
            yield key, value


def _unquote(text: str) -> str:
    words = shlex.shlex(text, posix=True)
    words.whitespace_split = True
    words.commenters = "#;"
    words.quotes = '"'
    try:
        return " ".join(words)
    except ValueError:  # the value continues on the next line
        return ""


def _read_index(file: Path, hash_bytes: int) -> Iterator[str]:
    """Yield the paths in an index of version 2, 3 or 4; see gitformat-index(5)."""
    index = file.read_bytes()
    _signature, version, count = _INDEX_HEADER.unpack_from(index)
    offset = _INDEX_HEADER.size
    name = b""
    for _ in range(count):
        entry_start = offset
        offset += _STAT_BYTES + hash_bytes
        (flags,) = struct.unpack_from(">H", index, offset)
        offset += 2
        if flags & _EXTENDED_FLAG:
            offset += 2

        prefix = b""
        if version == 4:  # a path replaces the end of the previous one
            replaced, offset = _read_varint(index, offset)
            prefix = name[: len(name) - replaced]
        end = index.index(b"\0", offset)
        name = prefix + index[offset:end]
        yield os.fsdecode(name)

        offset = end + 1
        if version < 4:
            offset += (entry_start - offset) % 8


def _read_varint(content: bytes, offset: int) -> tuple[int, int]:
    """Return a number in Git's offset encoding, and the offset after it."""
    value = content[offset] & 0x7F
    while content[offset] & 0x80:
        offset += 1
        value = (value + 1) * 0x80 + (content[offset] & 0x7F)
    return value, offset + 1
