"""Another user's permissions on a file."""

import os
import pwd
import struct
import tempfile
from pathlib import Path

import pytest

from appliance.system.file_access import User, may_write

UID = 54_321
OTHER_GID = 54_322


@pytest.fixture
def file():
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # other users can't enter pytest's directories
        Path(directory).chmod(0o711)
        path = Path(directory, "operator.sock")
        path.touch()
        path.chmod(0o660)
        yield path


def user(*gids):
    return User(uid=UID, gids=frozenset(gids))


def test_only_the_group_may_write(file):
    assert may_write(user(OTHER_GID, file.stat().st_gid), file)
    assert not may_write(user(OTHER_GID), file)


def test_group_may_not_write_in_a_private_directory(file):
    file.parent.chmod(0o700)

    assert not may_write(user(file.stat().st_gid), file)


def test_access_control_list_replaces_the_groups_bits(file):
    owner, named_user, owning_group, named_group, mask, others = 1, 2, 4, 8, 16, 32
    entries = [(owner, 6, 0), (named_user, 6, UID), (owning_group, 0, 0), (named_group, 6, OTHER_GID)]
    entries += [(mask, 6, 0), (others, 0, 0)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(file, "system.posix_acl_access", acl)
    except OSError:
        pytest.skip("the file system has no access control lists")

    assert may_write(user(), file)
    assert may_write(User(uid=UID + 1, gids=frozenset({OTHER_GID})), file)
    assert not may_write(User(uid=UID + 1, gids=frozenset({file.stat().st_gid})), file)


def test_groups_are_those_of_the_user_database():
    for account in pwd.getpwall()[:20]:
        if pwd.getpwuid(account.pw_uid) == account:
            assert User.look_up(account.pw_uid).gids == set(os.getgrouplist(account.pw_name, account.pw_gid))
    assert User.look_up(UID).gids == frozenset()
