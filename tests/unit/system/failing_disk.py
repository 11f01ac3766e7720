"""A real failing disk: ext4 on a loop device whose sparse backing file cannot grow while a filler takes the space.

The kernel treats it like any disk with I/O errors: fsync fails once, and the pages are then marked clean.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

_IMAGE_MB, _SPACE_MB = 24, 28
_PAGE = 4096
"""Block size, equal to the page size: a loop device reports success for a write that was only partly stored."""
_TOOLS = ("mount", "umount", "mkfs.ext4", "fstrim")


class FailingDisk:
    """A disk with injectable write errors. Create one with ``failing_disk``.

    Attributes:
        mount_point: the root directory of the disk.
    """

    def __init__(self, home: Path) -> None:
        self.mount_point = home / "disk"
        self._home = home
        self._filler = home / "back" / "filler"
        self._image = home / "back" / "image"

    @contextmanager
    def failing(self) -> Iterator[None]:
        """Make every write to a previously free block fail."""
        # A file system that fails to write its metadata turns read-only, so flush the metadata first.
        subprocess.run(["sync", "--file-system", str(self.mount_point)], check=True)
        subprocess.run(["fstrim", str(self.mount_point)], check=True)
        with self._filler.open("wb", buffering=0) as file:
            try:
                while file.write(bytes(_PAGE)):
                    pass
            except OSError:
                pass
        try:
            yield
        finally:
            self._filler.unlink()

    @contextmanager
    def after_power_loss(self) -> Iterator[Path]:
        """Yield a mounted copy of the disk as after a reboot, without the contents of the page cache."""
        image, mount_point = self._home / "image", self._home / "later"
        shutil.copy(self._image, image)
        with _mounted(mount_point, "-o", "loop", image):
            yield mount_point

    def format(self) -> None:
        """Format the image and allocate all of it, so that metadata blocks are backed."""
        self._image.touch()
        os.truncate(self._image, _IMAGE_MB << 20)
        subprocess.run(["mkfs.ext4", "-q", "-F", "-b", str(_PAGE), str(self._image)], check=True)
        self._image.write_bytes(self._image.read_bytes())  # fills the holes


@contextmanager
def failing_disk(home: Path) -> Iterator[FailingDisk]:
    """Mount a failing disk under ``home``, or skip the test if that is not possible."""
    if os.geteuid() != 0:
        pytest.skip("mounting a failing disk requires root")
    if missing := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        pytest.skip(f"{missing[0]} is not installed")
    disk = FailingDisk(home)
    try:
        with _mounted(home / "back", "-t", "tmpfs", "-o", f"size={_SPACE_MB}m", "tmpfs"):
            disk.format()
            with _mounted(disk.mount_point, "-o", "loop", disk._image):
                yield disk
    except _MountError as error:
        pytest.skip(f"can't mount a {error}")


class _MountError(Exception):
    pass


@contextmanager
def _mounted(mount_point: Path, *args: str | Path) -> Iterator[None]:
    mount_point.mkdir()
    if subprocess.run(["mount", *map(str, args), str(mount_point)], check=False, capture_output=True).returncode:
        raise _MountError("tmpfs" if "tmpfs" in args else "loop device")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(mount_point)], check=True)
        mount_point.rmdir()
