"""What the trainer asks of the launcher: the mounts that give a systemd unit a view."""

import os
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct

from appliance.common.errors import OperatorError
from appliance.trainer.confinement.view import Access, View, find_changes

MAX_MOUNTS = 1000

_AbsolutePath = Annotated[str, Meta(pattern=r"^/", max_length=4096)]


class ViewEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """A real path whose access differs from that of its directory."""

    path: _AbsolutePath
    access: Access
    is_directory: bool


class LaunchRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A request for one unit.

    Attributes:
        address: the abstract socket to which the unit connects.
        watched: the paths whose replacement ends the unit, because a mount does not cover the new file.
    """

    address: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    entries: Annotated[list[ViewEntry], Meta(max_length=MAX_MOUNTS)]
    watched: Annotated[list[_AbsolutePath], Meta(max_length=MAX_MOUNTS)]


class LaunchReply(Struct, frozen=True):
    """The unit's main process and the paths that it verifies, or else why there is no unit."""

    pid: int = 0
    mounted: list[str] = []
    error: str = ""


def list_entries(view: View) -> list[ViewEntry]:
    """Return the entries of a view, with parents before their children. Raises OperatorError."""
    changes = find_changes(view)
    if len(changes) > MAX_MOUNTS:
        raise OperatorError(
            f"symbolic links lead from the datasets to {len(changes):,} paths, and systemd can confine code with "
            f"at most {MAX_MOUNTS:,}",
            remedy="link whole directories, or use hard links",
        )
    return [_describe(path, access) for path, access in changes.items()]


def _describe(path: Path, access: Access) -> ViewEntry:
    return ViewEntry(path=str(path), access=access, is_directory=os.path.isdir(path))
