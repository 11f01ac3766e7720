"""The log in which a program's Python processes note the files of its dataset that they are about to write.

After a change of the data, they also note which stale files they read.
It needs only the standard library. It tells a program's output from an export, and is no security boundary.
"""

import contextlib
import json
import os
import stat
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from appliance.trainer.programs.native_writers import NATIVE_READERS, NativeWriterHook

_LOG_FILE = "writes"
_STALE_FILE = "stale-files.json"
_MAX_NOTED_READS = 100
"""For each process. A cache may have a file for each row."""
_READ = b"r"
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
        read: the stale files that it has read, as ``WriteLogs.describe`` has named them.
    """

    written: set[str] = field(default_factory=set)
    opened: set[str] = field(default_factory=set)
    read: set[str] = field(default_factory=set)

    def update(self, other: "Writes") -> None:
        self.written |= other.written
        self.opened |= other.opened
        self.read |= other.read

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

    def describe(self, roots: Iterable[Path], stale: Mapping[str, tuple[int, int]]) -> str:
        """Return the argument of ``install_hooks``. Raises OSError.

        Args:
            roots: the files and directories in which writes are noted.
            stale: the device and the inode of each file whose reading is noted.
        """
        if stale:  # they may be too many for a variable
            self._own_path.with_name(_STALE_FILE).write_text(json.dumps(stale))

        spellings = set()
        for root in roots:
            spellings.add(os.path.abspath(root))
            spellings.add(os.path.realpath(root))
        return json.dumps([str(self._own_path), sorted(spellings)])

    def read(self) -> Writes:
        """Return the entries since the last call."""
        writes = Writes()
        paths_by_kind = {_WRITTEN: writes.written, _OPENED: writes.opened, _READ: writes.read}
        for path in self._runs_dir.glob(self._pattern):
            for entry in self._read_entries(path):
                paths = paths_by_kind.get(entry[:1], writes.opened)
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
    if hooks.unread:
        sys.meta_path.insert(0, NativeWriterHook(hooks.on_read, NATIVE_READERS))


def _load_stale_files(log_path: str) -> dict[tuple[int, int], str]:
    try:
        stale = json.loads(Path(log_path).with_name(_STALE_FILE).read_bytes())
    except OSError:  # there are none
        return {}
    return {(device, inode): path for path, (device, inode) in stale.items()}


class _Hooks:
    def __init__(self, log_path: str, roots: list[str]) -> None:
        self._log_path = log_path
        self._prefixes = tuple(os.path.join(root, "") for root in roots)
        self._noted_reads = 0
        self.unread = _load_stale_files(log_path)

    def on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._on_open(file=arguments[0], flags=arguments[2])
        elif event == "sqlite3.connect":
            self.on_read(arguments[0])
            self._note(_OPENED, arguments[0], follows_link=True)
        elif event in _PATH_ARGUMENTS:
            for index in _PATH_ARGUMENTS[event]:
                self._note(_WRITTEN, arguments[index], follows_link=False)

    def on_native_write(self, file: Any) -> Any:
        self._note(_WRITTEN, file, follows_link=True)
        return file

    def on_read(self, file: Any) -> Any:
        """Note the first read of a stale file. This costs one ``stat``, and nothing unless the data has changed."""
        if not self.unread or self._noted_reads >= _MAX_NOTED_READS:
            return file
        if not isinstance(file, str | bytes | os.PathLike):
            return file

        with contextlib.suppress(OSError, ValueError):
            status = os.stat(file)
            if path := self.unread.pop((status.st_dev, status.st_ino), None):
                self._noted_reads += 1
                self._append(_READ, path)
        return file

    def _on_open(self, file: Any, flags: int) -> None:
        if flags & os.O_DIRECTORY:  # a temporary file without a name
            return
        if flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL | os.O_APPEND):
            self._note(_WRITTEN, file, follows_link=True)
            return

        self.on_read(file)
        if flags & os.O_RDWR:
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
            self._append(kind, real)

    def _append(self, kind: bytes, path: str) -> None:
        with open(self._log_path, "ab", buffering=0) as log:
            log.write(kind + os.fsencode(path) + b"\0")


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
