"""Evaluates a file's mode and access control list for another user, as the kernel does (acl(5))."""

import ctypes
import errno
import os
import pwd
import struct
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple, Self

_MAX_GROUPS = 65_536
"""Linux's ``NGROUPS_MAX``."""
_ACL_ATTRIBUTE = "system.posix_acl_access"
_ACL_HEADER_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
"""The layout of Linux's ``struct posix_acl_xattr_entry``."""


class _Tag(IntEnum):
    """The entries of an access control list that a file's mode does not repeat."""

    USER = 0x02
    OWNING_GROUP = 0x04
    GROUP = 0x08


class _AclEntry(NamedTuple):
    tag: int
    permissions: int
    qualifier: int


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A user other than root, with the IDs of all of its groups."""

    uid: int
    gids: frozenset[int]

    @classmethod
    def look_up(cls, uid: int) -> Self:
        """Ask the user database, which may be on the network. A user that it does not know has no groups."""
        try:
            account = pwd.getpwuid(uid)
        except KeyError:
            return cls(uid=uid, gids=frozenset())
        return cls(uid=uid, gids=_list_groups(account))


def _list_groups(account: pwd.struct_passwd) -> frozenset[int]:
    """Return a user's groups. A directory service lists them even if it does not list a group's members."""
    # os.getgrouplist holds the interpreter's lock, so a slow directory server would stop the node's heartbeats.
    getgrouplist = ctypes.CDLL(None).getgrouplist
    gids = (ctypes.c_uint32 * _MAX_GROUPS)()
    count = ctypes.c_int(_MAX_GROUPS)
    getgrouplist(os.fsencode(account.pw_name), ctypes.c_uint32(account.pw_gid), gids, ctypes.byref(count))
    return frozenset(gids[: count.value])


def may_write(user: User, path: Path) -> bool:
    """Return whether a user may reach a file and write to it. Raises OSError."""
    resolved = path.resolve()
    may_reach = all(_has_permission(user, directory, os.X_OK) for directory in resolved.parents)
    return may_reach and _has_permission(user, resolved, os.W_OK)


def _has_permission(user: User, path: Path, permission: int) -> bool:
    info = path.stat()
    if user.uid == info.st_uid:
        return bool(info.st_mode >> 6 & permission)

    mask = info.st_mode >> 3 & 0o7  # with an access control list, the group's bits limit all of its entries
    entries = _read_acl(path)
    if not entries or not mask:
        entries = [_AclEntry(tag=_Tag.OWNING_GROUP, permissions=mask, qualifier=info.st_gid)]

    by_group = []
    for entry in entries:
        is_granted = bool(entry.permissions & mask & permission)
        if entry.tag == _Tag.USER and entry.qualifier == user.uid:
            return is_granted

        gid = info.st_gid if entry.tag == _Tag.OWNING_GROUP else entry.qualifier
        if entry.tag in (_Tag.OWNING_GROUP, _Tag.GROUP) and gid in user.gids:
            by_group.append(is_granted)

    if by_group:
        return any(by_group)
    return bool(info.st_mode & permission)


def _read_acl(path: Path) -> list[_AclEntry]:
    """Return a file's access control list; empty if it has none."""
    try:
        content = os.getxattr(path, _ACL_ATTRIBUTE)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return []
        raise
    return [_AclEntry._make(fields) for fields in _ACL_ENTRY.iter_unpack(content[_ACL_HEADER_BYTES:])]
