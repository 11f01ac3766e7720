"""Limits access to files with Landlock (Linux 5.13 and later), which needs no privilege. See landlock(7)."""

import ctypes
import os
import stat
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

_WRITE_FILE = 1 << 1
_READ_FILE = 1 << 2
_REMOVE_AND_MAKE = sum(1 << bit for bit in range(4, 13))
_REFER = 1 << 13
_TRUNCATE = 1 << 14
_FILE_RIGHTS = _WRITE_FILE | _READ_FILE | _TRUNCATE

LIST = 1 << 3
READ = _READ_FILE | LIST
WRITE = _WRITE_FILE | _REMOVE_AND_MAKE | _REFER | _TRUNCATE

REFER_VERSION = 2
"""Before this version (Linux 5.19), a restricted process can't move or link a file into another directory."""
_TRUNCATE_VERSION = 3

_libc = ctypes.CDLL(None, use_errno=True)


def abi_version() -> int:
    """Return the kernel's version of Landlock; 0 if it has none, or if a seccomp filter denies it."""
    try:
        return _syscall(_SYS_CREATE_RULESET, 0, 0, _CREATE_RULESET_VERSION)
    except OSError:
        return 0


class Ruleset:
    """Denies some rights, except where ``allow`` grants them. The caller must ``close`` it. Methods raise OSError."""

    def __init__(self, rights: int) -> None:
        version = abi_version()
        if version < REFER_VERSION:
            rights &= ~_REFER
        if version < _TRUNCATE_VERSION:
            rights &= ~_TRUNCATE

        self._rights = rights
        attributes = struct.pack("=Q", rights)  # struct landlock_ruleset_attr
        self._descriptor = _syscall(_SYS_CREATE_RULESET, attributes, len(attributes), _NO_FLAGS)

    def allow(self, path: Path, rights: int) -> None:
        """Grant rights on a file, or on all that is below a directory. A symbolic link is not followed.

        The rule belongs to the inode, so it does not cover a file that later takes the name.
        """
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        try:
            rights &= self._rights
            if not stat.S_ISDIR(os.fstat(descriptor).st_mode):
                rights &= _FILE_RIGHTS
            if rights:
                rule = struct.pack("=Qi", rights, descriptor)  # struct landlock_path_beneath_attr
                _syscall(_SYS_ADD_RULE, self._descriptor, _RULE_PATH_BENEATH, rule, _NO_FLAGS)
        finally:
            os.close(descriptor)

    def enforce(self) -> None:
        """Restrict this thread permanently, with the threads and processes that it starts."""
        enable = ctypes.c_ulong(1)
        unused = ctypes.c_ulong(0)
        _libc.prctl(_PR_SET_NO_NEW_PRIVS, enable, unused, unused, unused)
        _syscall(_SYS_RESTRICT_SELF, self._descriptor, _NO_FLAGS)

    def close(self) -> None:
        os.close(self._descriptor)


def restrict_writes(writable: Iterable[Path]) -> None:
    """Let this thread, and the threads and processes that it starts, write only in these directories.

    It does nothing without Landlock. Raises OSError.
    """
    if not abi_version():
        return

    ruleset = Ruleset(WRITE)
    try:
        for directory in writable:
            ruleset.allow(directory.resolve(), WRITE)
        ruleset.enforce()
    finally:
        ruleset.close()


def _syscall(*arguments: int | bytes) -> int:
    converted: list[ctypes.c_long | bytes] = []
    for argument in arguments:
        if isinstance(argument, int):
            converted.append(ctypes.c_long(argument))
        else:
            converted.append(argument)

    result: int = _libc.syscall(*converted)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"Landlock: {os.strerror(code)}")
    return result
