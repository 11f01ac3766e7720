"""The directories that the trainer's systemd unit hides, whatever their permissions."""

import os
from collections.abc import Iterable
from pathlib import Path

from appliance.system import selinux

HOME_DIRECTORIES = (Path("/home"), Path("/root"), Path("/run/user"))
TEMPORARY_DIRECTORIES = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108 - only compared
HIDDEN_DIRECTORIES = (*HOME_DIRECTORIES, *TEMPORARY_DIRECTORIES)
KEY_DIRECTORIES = (Path("/etc/p2pfl-node/pki"), Path("/etc/pki/tls/private"), Path("/etc/ssh"))


def explain_hidden_paths(message: str, paths: Iterable[Path | None]) -> str:
    """Return the error message. If it names one of ``paths`` that the unit or SELinux hides, append the remedy."""
    for path in paths:
        if path is None or str(path) not in message:
            continue

        target = Path(os.path.realpath(path))
        for directory in HIDDEN_DIRECTORIES:
            if path.is_relative_to(directory) or target.is_relative_to(directory):
                setting = "ProtectHome" if directory in HOME_DIRECTORIES else "PrivateTmp"
                return (
                    f"{message}; {setting}= hides {directory} from the trainer service, so move {path.name} to "
                    "another directory, such as /srv"
                )

        if "Permission denied" in message and selinux.is_enforcing() and not selinux.has_readable_label(path):
            return f"{message}; with SELinux, it also needs the label {selinux.DATA_TYPE} (docs/operations/rhel.md)"
    return message
