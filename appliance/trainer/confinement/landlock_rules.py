"""Expresses a view in Landlock's rules, which can only grant access to whole trees.

To hide a path, each directory above it gets no rule of its own, and each of its other entries gets one. In such a
directory, code can therefore use the existing entries, but can create none.
"""

import contextlib
import os
import stat
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from appliance.system import landlock
from appliance.system.file_identity import resolve
from appliance.trainer.confinement.view import Access, View, find_access

_RIGHTS = {Access.NONE: 0, Access.READ: landlock.READ, Access.FULL: landlock.READ | landlock.WRITE}


class LandlockRules:
    """The rules for one view.

    The right to list a directory covers all below it. With ``hides_names``, those above a hidden one don't get it.
    """

    def __init__(self, view: View, *, hides_names: bool) -> None:
        self._view = view
        self._children: defaultdict[Path, set[Path]] = defaultdict(set)
        """For each directory above a path of the view, its entries that lead there."""
        self._lowest_below: dict[Path, Access] = {}
        self._unlistable: set[Path] = set()

        for path, access in view.items():
            child = path
            for parent in path.parents:
                self._children[parent].add(child)
                self._lowest_below[parent] = min(access, self._lowest_below.get(parent, Access.FULL))
                child = parent
            if hides_names and access is Access.NONE and not os.path.isfile(path):
                self._unlistable.update(path.parents)

        restricted = [path for path in (*view, *self._children) if not self.is_writable(path)]
        self._restricted_inodes = set(filter(None, map(_identify, restricted)))

    def is_writable(self, path: Path) -> bool:
        """Return whether code has full access to a real path, and can create entries in it."""
        lowest = self._lowest_below.get(path, Access.FULL)
        return min(find_access(self._view, path), lowest) is Access.FULL

    def is_closed(self, path: Path) -> bool:
        """Return whether code can use the existing entries of a real path, but can create none."""
        return find_access(self._view, path) is Access.FULL and not self.is_writable(path)

    def create_ruleset(self, listed: Iterable[Path]) -> landlock.Ruleset:
        """Return the ruleset. Code can list the directories in ``listed``, whatever they hold. Raises OSError."""
        ruleset = landlock.Ruleset(_RIGHTS[Access.FULL])
        self._grant(ruleset, Path("/"), Access.FULL)
        for path in map(resolve, listed):
            if path in self._unlistable and path.parent != path:
                _allow(ruleset, path, landlock.LIST)
        return ruleset

    def _grant(self, ruleset: landlock.Ruleset, path: Path, inherited: Access) -> None:
        access = self._view.get(path, inherited)
        lowest = min(access, self._lowest_below.get(path, access))
        rights = _RIGHTS[lowest]
        if access is not Access.NONE and path not in self._unlistable:
            rights |= landlock.LIST
        _allow(ruleset, path, rights)

        children = self._children.get(path, set())
        for child in children:
            self._grant(ruleset, child, access)
        if lowest is access:
            return

        with contextlib.suppress(PermissionError, FileNotFoundError, NotADirectoryError):
            for entry in list(path.iterdir()):
                # A hard link or a bind mount may be another name of what is restricted.
                identity = _identify(entry)
                if entry not in children and identity and identity not in self._restricted_inodes:
                    _allow(ruleset, entry, _RIGHTS[access])


def _allow(ruleset: landlock.Ruleset, path: Path, rights: int) -> None:
    with contextlib.suppress(OSError):  # the path is missing or unreachable, and without a rule it stays closed
        ruleset.allow(path, rights)


def _identify(path: Path) -> tuple[int, int] | None:
    """Return the device and the inode; None for a symbolic link, or a path that this process can't reach."""
    try:
        status = path.lstat()
    except OSError:
        return None
    if stat.S_ISLNK(status.st_mode):
        return None
    return status.st_dev, status.st_ino
