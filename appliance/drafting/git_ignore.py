"""Decides which files match the patterns of gitignore(5). In doubt, a file counts as ignored."""

import codecs
import contextlib
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from appliance.drafting.git_command import find_exclude_files, may_be_tracked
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
    """Git's patterns for the files below a directory. Outside a repository, only its own ``.gitignore`` files apply.

    Unlike in Git, the patterns apply to tracked files too.
    """

    def __init__(self, folder: Path, *, has_user_patterns: bool = True) -> None:
        self._folder = folder.resolve()
        self._root = _find_repository(self._folder) or self._folder
        self._has_user_patterns = has_user_patterns
        self._directories: dict[Path, _Directory] = {}

    def ignores(self, name: str) -> bool:
        """Return whether the file with this relative path is ignored. It need not exist. Raises OperatorError."""
        path = self._folder / name
        return self._directory(path.parent).excludes(path, is_directory=False)

    def _directory(self, path: Path) -> _Directory:
        if path not in self._directories:
            self._directories[path] = self._read_directory(path)
        return self._directories[path]

    def _read_directory(self, path: Path) -> _Directory:
        parent = _Directory() if path == self._root else self._directory(path.parent)
        if parent.excludes(path, is_directory=True):
            return _Directory(is_ignored=True)

        patterns = list(parent.patterns)
        if os.path.exists(path / ".git"):  # a nested repository has only its own rules
            patterns = self._read_repository_patterns(path)
        if not os.path.islink(path / ".gitignore"):
            patterns += _read_patterns(path / ".gitignore", base=path)
        return _Directory(patterns=tuple(patterns))

    def _read_repository_patterns(self, root: Path) -> list[_Pattern]:
        repository_file, user_files = find_exclude_files(root)
        patterns = []
        if self._has_user_patterns:
            for file in user_files:  # without negations, so that no file cancels another
                patterns += [pattern for pattern in _read_patterns(file, base=root) if not pattern.is_negated]
        return [*patterns, *_read_patterns(repository_file, base=root)]


def is_kept_out_of_git(folder: Path, name: str) -> bool:
    """Return whether the project's own patterns ignore a file, and it is certainly untracked. Raises OperatorError."""
    if not IgnoreRules(folder, has_user_patterns=False).ignores(name):
        return False

    path = folder.resolve() / name
    root = _find_repository(path.parent)
    return root is None or not may_be_tracked(root, path)


def _find_repository(directory: Path) -> Path | None:
    roots = (path for path in (directory, *directory.parents) if os.path.exists(path / ".git"))
    return next(roots, None)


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
