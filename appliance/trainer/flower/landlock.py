"""Makes the file system read-only with Landlock (Linux 5.13 and later), which needs no privilege. See landlock(7)."""

import ctypes
import os
import struct
from collections.abc import Iterable
from pathlib import Path

# The same numbers on x86-64 and aarch64.
_SYS_CREATE_RULESET = 444
_SYS_ADD_RULE = 445
_SYS_RESTRICT_SELF = 446

_NO_FLAGS = 0
_CREATE_RULESET_VERSION = 1
_RULE_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38

_ACCESS_WRITE_FILE = 1 << 1
_ACCESS_REMOVE_AND_MAKE = sum(1 << bit for bit in range(4, 13))
_ACCESS_REFER = 1 << 13
_ACCESS_TRUNCATE = 1 << 14


def abi_version() -> int:
    """Return the kernel's version of Landlock; 0 if it has none, or if a seccomp filter denies it."""
    try:
        return _syscall(_SYS_CREATE_RULESET, 0, 0, _CREATE_RULESET_VERSION)
    except OSError:
        return 0


def restrict_writes(writable: Iterable[Path]) -> None:
    """Let this thread, and the threads and processes that it starts, write only in these directories.

    It does nothing without Landlock. Raises OSError.
    """
    version = abi_version()
    if not version:
        return

    access = _ACCESS_WRITE_FILE | _ACCESS_REMOVE_AND_MAKE
    if version >= 2:
        access |= _ACCESS_REFER
    if version >= 3:
        access |= _ACCESS_TRUNCATE

    attributes = struct.pack("=Q", access)  # struct landlock_ruleset_attr
    ruleset = _syscall(_SYS_CREATE_RULESET, attributes, len(attributes), _NO_FLAGS)
    try:
        for directory in writable:
            _allow(ruleset, directory, access)

        enable = ctypes.c_ulong(1)
        unused = ctypes.c_ulong(0)
        ctypes.CDLL(None).prctl(_PR_SET_NO_NEW_PRIVS, enable, unused, unused, unused)
        _syscall(_SYS_RESTRICT_SELF, ruleset, _NO_FLAGS)
    finally:
        os.close(ruleset)


def _allow(ruleset: int, directory: Path, access: int) -> None:
    descriptor = os.open(directory, os.O_PATH)
    try:
        rule = struct.pack("=Qi", access, descriptor)  # struct landlock_path_beneath_attr
        _syscall(_SYS_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, _NO_FLAGS)
    finally:
        os.close(descriptor)


def _syscall(*arguments: int | bytes) -> int:
    converted: list[ctypes.c_long | bytes] = []
    for argument in arguments:
        if isinstance(argument, int):
            converted.append(ctypes.c_long(argument))
        else:
            converted.append(argument)

    result: int = ctypes.CDLL(None, use_errno=True).syscall(*converted)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"Landlock: {os.strerror(code)}")
    return result
