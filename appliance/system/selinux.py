"""The file labels of the policy module in ``packaging/selinux``."""

import contextlib
import os
from pathlib import Path

DATA_TYPE = "p2pfl_trainer_data_t"
_READABLE_TYPES = (DATA_TYPE, "p2pfl_trainer_var_lib_t", "usr_t")
_ATTRIBUTE = "security.selinux"
_ENFORCE = Path("/sys/fs/selinux/enforce")


def is_enforcing() -> bool:
    try:
        return _ENFORCE.read_text() == "1"
    except OSError:
        return False


def label_as_data(directory: Path) -> None:
    """Let the trainer's domain read the files that will be created in a directory."""
    with contextlib.suppress(OSError):  # without SELinux, or without the policy module
        os.setxattr(directory, _ATTRIBUTE, f"system_u:object_r:{DATA_TYPE}:s0".encode())


def has_readable_label(path: Path) -> bool:
    """Return whether a file has a label that the trainer's domain is known to read."""
    try:
        label = os.getxattr(path, _ATTRIBUTE).decode()
    except OSError:
        return False
    return any(f":{name}:" in label for name in _READABLE_TYPES)
