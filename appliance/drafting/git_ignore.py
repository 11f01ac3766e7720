"""Decides which files Git ignores, by the rules of gitignore(5)."""

import codecs
import contextlib
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from appliance.drafting.git_repository import read_repository
from appliance.system.files import state_errors

_TRAILING_SPACES = re.compile(r"(\\.)| +\Z")
_CHARACTER_CLASSES = {"alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "digit": "0-9", "lower": "a-z", "upper": "A-Z"}
"""The named classes that file names use. pathspec knows none."""
_BYTE_ENCODING = "latin-1"
"""Git matches bytes, not characters."""
_END = "/\0"
"""Ends each pattern and path. Otherwise pathspec would match everything below a directory too, so that ``!src/``
would cancel ``*.yaml``."""


@dataclass(frozen=True, slots=True)
class _Pattern:
    """A line of a file of patterns. ``matches`` takes a path relative to ``base``, followed by ``_END``."""

    base: Path
    matches: Callable[[str], bool]
    is_negated: bool
    needs_directory: bool


@dataclass(frozen=True, slots=True)
class _Directory:
    """What applies to a directory's entries. The last of the patterns that matches decides."""

    patterns: tuple[_Pattern, ...] = ()
    tracked: frozenset[Path] = frozenset()
    is_ignored: bool = False

    def excludes(self, path: Path, *, is_directory: bool) -> bool:
        if self.is_ignored:
            return True

        for pattern in reversed(self.patterns):
            if pattern.needs_directory and not is_directory:
                continue
            name = os.fsencode(path.relative_to(pattern.base)).decode(_BYTE_ENCODING)
            if pattern.matches(name + _END):
                return not pattern.is_negated
        return False


class IgnoreRules:
    """Git's rules for the files below a directory. Outside a repository, only its own ``.gitignore`` files apply."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder.resolve()
        roots = (path for path in (self._folder, *self._folder.parents) if os.path.exists(path / ".git"))
        self._root = next(roots, self._folder)
        self._directories: dict[Path, _Directory] = {}

    def ignores(self, name: str) -> bool:
        """Return whether Git ignores the file with this relative path, which need not exist. Raises OperatorError."""
        path = self._folder / name
        directory = self._directory(path.parent)
        return path not in directory.tracked and directory.excludes(path, is_directory=False)

    def _directory(self, path: Path) -> _Directory:
        if path not in self._directories:
            self._directories[path] = self._read_directory(path)
        return self._directories[path]

    def _read_directory(self, path: Path) -> _Directory:
        parent = _Directory() if path == self._root else self._directory(path.parent)
        if parent.excludes(path, is_directory=True):
            return _Directory(tracked=parent.tracked, is_ignored=True)

        files: list[Path] = []
        patterns = list(parent.patterns)
        tracked = parent.tracked
        if repository := read_repository(path):  # a nested repository has only its own rules
            files += repository.exclude_files
            patterns = []
            tracked = repository.tracked
        if not os.path.islink(path / ".gitignore"):
            files.append(path / ".gitignore")

        for file in files:
            patterns += _read_patterns(file, base=path)
        return _Directory(patterns=tuple(patterns), tracked=tracked)


def _read_patterns(file: Path, base: Path) -> Iterator[_Pattern]:
    if not os.path.isfile(file):
        return
    with state_errors("read", file):
        content = file.read_bytes().removeprefix(codecs.BOM_UTF8)

    for line in re.split(r"\r?\n", content.decode(_BYTE_ENCODING) + "\n"):
        text = _TRAILING_SPACES.sub(r"\1", line)
        if text.strip("!/") and not text.startswith("#"):
            with contextlib.suppress(ValueError, re.error):  # in Git, an invalid pattern matches nothing
                yield _parse_pattern(text, base)


def _parse_pattern(text: str, base: Path) -> _Pattern:
    from pathspec import GitIgnoreSpec  # noqa: PLC0415 - a trainer's own Python may lack it

    glob = text.removeprefix("!").removesuffix("/")
    if "/" not in glob:
        glob = f"**/{glob}"
    if glob.endswith("/**"):  # it matches what is inside a directory, but not the directory
        glob += "/*"
    for name, characters in _CHARACTER_CLASSES.items():
        glob = glob.replace(f"[:{name}:]", characters)

    anchored = "/" + glob.removeprefix("/")
    spec = GitIgnoreSpec.from_lines([anchored + _END], backend="simple")
    return _Pattern(
        base=base, matches=spec.match_file, is_negated=text.startswith("!"), needs_directory=text.endswith("/")
    )
