"""The log in which a program's Python processes note the files of its dataset that they are about to write.

It needs only the standard library. It tells a program's output from an export, and is no security boundary.
"""

import contextlib
import json
import os
import stat
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from appliance.trainer.programs.native_writers import NativeWriterHook

_LOG_FILE = "writes"
_WRITTEN = b"w"
_OPENED = b"o"
_PATH_ARGUMENTS = {
    "os.remove": (0,),
    "os.truncate": (0,),
    "os.rename": (0, 1),
    "os.link": (1,),
    "os.symlink": (1,),
    "shutil.rmtree": (0,),
}
"""By audit event, the indices of the arguments that name what it changes."""


@dataclass(slots=True)
class Writes:
    """Real paths that a program has named.

    Attributes:
        written: the files and directories that it has written, renamed or removed.
        opened: the files that it could write, but may only read, as a database or a memory map.
    """

    written: set[str] = field(default_factory=set)
    opened: set[str] = field(default_factory=set)

    def update(self, other: "Writes") -> None:
        self.written |= other.written
        self.opened |= other.opened

    def has_written(self, path: str) -> bool:
        """Return whether the program has written a file, or has changed a link or a directory that leads to it."""
        if not self.written:
            return False
        if os.path.realpath(path) in self.written:
            return True
        return any(_resolve_parent(entry) in self.written for entry in (Path(path), *Path(path).parents))


class WriteLogs:
    """The trainer's end of the logs of all programs that run at a site. A second one may create an initial model."""

    def __init__(self, scratch: Path) -> None:
        """``scratch`` is ``Program.scratch`` of one of them."""
        self._own_path = scratch.absolute() / _LOG_FILE
        self._runs_dir = self._own_path.parents[2]
        self._pattern = f"*/{scratch.name}/{_LOG_FILE}"
        self._offsets: dict[Path, int] = {}

    def describe(self, roots: Iterable[Path]) -> str:
        """Return the argument of ``install_hooks`` for a dataset's files and directories."""
        spellings = set()
        for root in roots:
            spellings.add(os.path.abspath(root))
            spellings.add(os.path.realpath(root))
        return json.dumps([str(self._own_path), sorted(spellings)])

    def read(self) -> Writes:
        """Return the entries since the last call."""
        writes = Writes()
        for path in self._runs_dir.glob(self._pattern):
            for entry in self._read_entries(path):
                paths = writes.written if entry.startswith(_WRITTEN) else writes.opened
                paths.add(os.fsdecode(entry[1:]))
        return writes

    def _read_entries(self, path: Path) -> list[bytes]:
        offset = self._offsets.get(path, 0)
        content = b""
        with contextlib.suppress(OSError), path.open("rb") as file:  # its program has just ended
            file.seek(offset)
            content = file.read()

        *entries, unfinished = content.split(b"\0")
        self._offsets[path] = offset + len(content) - len(unfinished)
        return entries


def install_hooks(description: str) -> None:
    """Call this before the program's libraries are imported."""
    log_path, roots = json.loads(description)
    hooks = _Hooks(log_path, roots)
    sys.addaudithook(hooks.on_audit_event)
    sys.meta_path.insert(0, NativeWriterHook(hooks.on_native_write))


class _Hooks:
    def __init__(self, log_path: str, roots: list[str]) -> None:
        self._log_path = log_path
        self._prefixes = tuple(os.path.join(root, "") for root in roots)

    def on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._on_open(file=arguments[0], flags=arguments[2])
        elif event == "sqlite3.connect":
            self._note(_OPENED, arguments[0], follows_link=True)
        elif event in _PATH_ARGUMENTS:
            for index in _PATH_ARGUMENTS[event]:
                self._note(_WRITTEN, arguments[index], follows_link=False)

    def on_native_write(self, file: Any) -> Any:
        self._note(_WRITTEN, file, follows_link=True)
        return file

    def _on_open(self, file: Any, flags: int) -> None:
        if flags & os.O_DIRECTORY:  # a temporary file without a name
            return
        if flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL | os.O_APPEND):
            self._note(_WRITTEN, file, follows_link=True)
        elif flags & os.O_RDWR:
            self._note(_OPENED, file, follows_link=True)

    def _note(self, kind: bytes, file: Any, *, follows_link: bool) -> None:
        """``file`` may also be a descriptor or an object. A failure must not change what the program does."""
        if not isinstance(file, str | bytes | os.PathLike):
            return

        with contextlib.suppress(OSError, ValueError):
            given = os.path.abspath(os.fsdecode(file))
            if given == self._log_path:
                return
            real = os.path.realpath(given) if follows_link else _resolve_parent(Path(given))
            if not any(f"{path}/".startswith(self._prefixes) for path in (given, real)):
                return

            with open(self._log_path, "ab", buffering=0) as log:
                log.write(kind + os.fsencode(real) + b"\0")


def find_writable_files(pids: Iterable[int]) -> set[str]:
    """Return the real paths that these processes have open for writing, also in a library's native code."""
    paths = set()
    for pid in pids:
        descriptors = []
        with contextlib.suppress(OSError):  # the process has exited
            descriptors = list(os.scandir(f"/proc/{pid}/fd"))
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                if descriptor.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:  # the link has the access mode
                    paths.add(os.readlink(descriptor))
    return paths


def _resolve_parent(path: Path) -> str:
    return os.path.join(os.path.realpath(path.parent), path.name)
