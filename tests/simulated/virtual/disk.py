"""Counts the writes of virtual nodes, and injects a write error or a crash at a chosen write."""

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from appliance.common.ids import NodeName


@dataclass
class Disk:
    """The state directory of one node process.

    Attributes:
        writes: the number of write points passed so far.
        crash_at: the write point at which ``crash`` is called, which preserves the disk's content at that moment.
        full: the nodes whose writes all fail with ENOSPC.
        hung_until: for each node whose disk hangs, the virtual time at which it responds again.
    """

    name: NodeName
    folder: Path
    crash: Callable[[], None]
    full: Collection[NodeName] = ()
    hung_until: Mapping[NodeName, float] = field(default_factory=dict)
    writes: int = 0
    crash_at: int | None = None
    dead: bool = False

    @property
    def is_hung(self) -> bool:
        """Whether the node's threads make no progress. A write on the event loop can't be held."""
        return not self.dead and asyncio.get_running_loop().time() < self.hung_until.get(self.name, 0.0)

    def write(self) -> None:
        """Pass a write point: before a write, or after a sync or rename. Raises OSError to inject a fault."""
        self.writes += 1
        if self.crash_at is not None and self.writes >= self.crash_at:
            self.crash_at = None
            self.crash()
        if self.dead:
            raise OSError(errno.EIO, "this node is dead")
        if self.name in self.full:
            raise OSError(errno.ENOSPC, "no space left")


@dataclass
class Disks:
    """The disks of all nodes. Intercepts the system calls that write files and make them durable."""

    disks: list[Disk] = field(default_factory=list)

    @contextlib.contextmanager
    def patched(self) -> Iterator[None]:
        """Call ``Disk.write`` before each write in a node's directory, and before and after each fsync and rename."""
        real = {name: getattr(os, name) for name in ("fsync", "fdatasync", "replace", "write", "pwrite")}
        try:
            for name in ("fsync", "fdatasync"):
                # The page cache survives a killed process, so no real sync is needed.
                setattr(os, name, self._wrap(lambda _: None, _fd_path, twice=True))
            os.replace = self._wrap(real["replace"], os.fspath, twice=True)
            for name in ("write", "pwrite"):
                setattr(os, name, self._wrap(real[name], _fd_path, twice=False))
            yield
        finally:
            for name, function in real.items():
                setattr(os, name, function)

    def _wrap(self, real: Callable[..., Any], path_of: Callable[[Any], str], *, twice: bool) -> Callable[..., Any]:
        def wrapper(target: Any, *rest: Any, **options: Any) -> Any:
            disk = self._find_disk(path_of(target))
            if disk is not None:
                disk.write()
            result = real(target, *rest, **options)
            if disk is not None and twice:
                disk.write()
            return result

        return wrapper

    def _find_disk(self, path: str) -> Disk | None:
        return next((disk for disk in reversed(self.disks) if path.startswith(f"{disk.folder}/")), None)


def _fd_path(handle: int) -> str:
    return os.readlink(f"/proc/self/fd/{handle}")
