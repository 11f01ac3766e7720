"""Durable writes of virtual nodes: counted, and made to fail or to be the last thing that a node does."""

import contextlib
import errno
import os
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from appliance.common.ids import NodeName


@dataclass
class Disk:
    """The state folder of one life of a node.

    Attributes:
        writes: the times that something became durable so far.
        die_at: the node dies when ``writes`` gets there; ``die`` keeps what is on the disk at that moment.
        full: names the nodes for which every write fails for want of space.
    """

    name: NodeName
    folder: Path
    die: Callable[[], None]
    full: Collection[NodeName] = ()
    writes: int = 0
    die_at: int | None = None
    dead: bool = False

    def write(self) -> None:
        """Something is about to be written, or has just become durable. Raises OSError if it can't be."""
        self.writes += 1
        if self.die_at is not None and self.writes >= self.die_at:
            self.die_at = None
            self.die()
        if self.dead:
            raise OSError(errno.EIO, "this node is dead")
        if self.name in self.full:
            raise OSError(errno.ENOSPC, "no space left")


@dataclass
class Disks:
    """All nodes' disks. Stands between the product and the system's calls that make something durable."""

    disks: list[Disk] = field(default_factory=list)

    @contextlib.contextmanager
    def watched(self) -> Iterator[None]:
        """Have every fsync and every rename in a node's folder pass its ``Disk``, before and after."""
        real = {name: getattr(os, name) for name in ("fsync", "fdatasync", "replace", "write")}
        try:
            for name in ("fsync", "fdatasync"):
                # The page cache outlives a killed process, so there is nothing to wait for.
                setattr(os, name, self._guarded(lambda _: None, _path_of, twice=True))
            os.replace = self._guarded(real["replace"], os.fspath, twice=True)
            os.write = self._guarded(real["write"], _path_of, twice=False)
            yield
        finally:
            for name, function in real.items():
                setattr(os, name, function)

    def _guarded(self, real: Callable[..., Any], path_of: Callable[[Any], str], *, twice: bool) -> Callable[..., Any]:
        def guarded(target: Any, *rest: Any, **options: Any) -> Any:
            disk = self._disk_of(path_of(target))
            if disk is not None:
                disk.write()
            result = real(target, *rest, **options)
            if disk is not None and twice:
                disk.write()
            return result

        return guarded

    def _disk_of(self, path: str) -> Disk | None:
        return next((disk for disk in reversed(self.disks) if path.startswith(f"{disk.folder}/")), None)


def _path_of(handle: int) -> str:
    return os.readlink(f"/proc/self/fd/{handle}")
