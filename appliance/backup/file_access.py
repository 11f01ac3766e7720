"""Keeps root from following the links that a study's code may have left in the trainer's directory."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from appliance.common.errors import OperatorError


@contextlib.contextmanager
def acting_as_owner(directory: Path) -> Iterator[None]:
    """As root, access files with the rights of a directory's owner, who may be changing it meanwhile."""
    owner = None
    if os.geteuid() == 0 and directory.exists():
        owner = directory.stat()

    with contextlib.ExitStack() as stack:
        if owner is not None and owner.st_uid != 0:
            stack.callback(os.setgroups, os.getgroups())
            os.setgroups([])
            stack.callback(os.setegid, os.getegid())
            os.setegid(owner.st_gid)
            stack.callback(os.seteuid, 0)
            os.seteuid(owner.st_uid)
        yield


def require_plain_files(directory: Path) -> None:
    """Raise OperatorError if a directory, or an entry of it, is a symbolic link or a special file."""
    for path in (directory, *directory.glob("*")):
        is_special = path.exists() and not path.is_file() and not path.is_dir()
        if path.is_symlink() or is_special:
            raise OperatorError(
                f"nothing was restored: {path} is a symbolic link or a special file", remedy="move it away, and repeat"
            )


def copy_owner(path: Path, reference: Path) -> None:
    if os.geteuid() == 0:
        owner = reference.stat()
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
