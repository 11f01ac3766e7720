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

    attributes = struct.pack("=Q", access)
    ruleset = _syscall(_SYS_CREATE_RULESET, attributes, len(attributes), 0)
    try:
        for directory in writable:
            _allow(ruleset, directory, access)
        ctypes.CDLL(None).prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _syscall(_SYS_RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)


def _allow(ruleset: int, directory: Path, access: int) -> None:
    descriptor = os.open(directory, os.O_PATH)
    try:
        _syscall(_SYS_ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", access, descriptor), 0)
    finally:
        os.close(descriptor)


def _syscall(*arguments: int | bytes) -> int:
    converted = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*converted)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"Landlock: {os.strerror(code)}")
    return result
