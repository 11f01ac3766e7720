"""The directories that the trainer's systemd unit hides, whatever their permissions."""

import errno
import os
from collections.abc import Iterable
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.system import selinux

HOME_DIRECTORIES = (Path("/home"), Path("/root"), Path("/run/user"))
TEMPORARY_DIRECTORIES = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108 - only compared
HIDDEN_DIRECTORIES = (*HOME_DIRECTORIES, *TEMPORARY_DIRECTORIES)
KEY_DIRECTORIES = (Path("/etc/p2pfl-node/pki"), Path("/etc/pki/tls/private"), Path("/etc/ssh"))


def explain_hidden_paths(error: OperatorError, paths: Iterable[Path]) -> OperatorError | None:
    """Return the error with a further remedy if it is about a path that the trainer can't see; otherwise None."""
    for path in filter(error.is_about, paths):
        remedy = advise_on_directory(path)
        if not remedy and error.os_errno != errno.ENOENT:
            remedy = advise_on_label(path)
        if remedy:
            return error.with_further_remedy(remedy)
    return None


def advise_on_directory(path: Path) -> str:
    """Return the remedy if the unit hides a path; otherwise an empty string."""
    target = Path(os.path.realpath(path))
    for directory in HIDDEN_DIRECTORIES:
        if path.is_relative_to(directory) or target.is_relative_to(directory):
            setting = "ProtectHome" if directory in HOME_DIRECTORIES else "PrivateTmp"
            return (
                f"{setting}= hides {directory} from the trainer service, so move {path.name} to another directory, "
                "such as /srv"
            )
    return ""


def advise_on_label(path: Path) -> str:
    """Return the remedy if SELinux keeps the trainer from reading a path; otherwise an empty string."""
    if selinux.is_enforcing() and not selinux.has_readable_label(path):
        return f"with SELinux, it also needs the label {selinux.DATA_TYPE} (docs/operations/rhel.md)"
    return ""
