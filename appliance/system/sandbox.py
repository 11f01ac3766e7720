"""Tells whether systemd has applied the mounts of this process's unit.

If one mount is denied, systemd may start the unit without any of them, and log that only at debug level.
"""

from pathlib import Path

_MOUNT_TABLE = Path("/proc/self/mountinfo")


def has_sandbox() -> bool:
    """Return whether systemd hides a directory from this process. It applies all of a unit's mounts, or none."""
    for line in _MOUNT_TABLE.read_bytes().splitlines():
        _, _, _, source, mount_point, *_ = line.split(b" ")
        # systemd prepares the new root there, and leaves its mounts behind after an error.
        is_abandoned = mount_point.startswith(b"/run/systemd/")
        if b"/inaccessible/dir" in source and not is_abandoned:
            return True
    return False
