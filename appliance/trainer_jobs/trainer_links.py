"""Keeps root from following a symbolic link that a study's code has left in the trainer's directories."""

import contextlib
import os
import pwd
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.trainer_jobs.service_user import TRAINER_USER

_MAX_LINKS = 40


def resolve_trusted(path: Path, user: pwd.struct_passwd) -> Path:
    """Return a path with its links resolved. Raises OperatorError if ``user`` owns one of the links."""
    remaining = list(path.absolute().parts)
    resolved = Path("/")
    links = 0
    while remaining:
        name = remaining.pop(0)
        part = Path(os.path.normpath(resolved / name))
        if not part.is_symlink():
            resolved = part
            continue

        if part.lstat().st_uid == user.pw_uid:
            raise OperatorError(f"{part} is a link of the user {user.pw_name}, which root does not follow")
        links += 1
        if links > _MAX_LINKS:
            raise OperatorError(f"{path}: too many levels of symbolic links")
        remaining = [*part.readlink().parts, *remaining]

    return resolved


def require_trusted_output(path: Path) -> None:
    """Raise OperatorError if root would write through a link that a study's code may have made."""
    if os.geteuid() == 0:
        with contextlib.suppress(KeyError):  # the packages are not installed
            resolve_trusted(path, pwd.getpwnam(TRAINER_USER))
