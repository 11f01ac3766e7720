"""Resolves a boundary to the access that code has to each real path."""

import contextlib
import os
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from pathlib import Path

import appliance
from appliance.system.file_identity import resolve
from appliance.trainer.confinement.boundary import Boundary

MAX_ENTRIES_WITHOUT_LINK = 100_000
"""Ends the search for symbolic links in a dataset, which may hold millions of files on a network file system."""
_SYSTEM_DIRECTORIES = frozenset(map(Path, ("/usr", "/dev", "/proc", "/sys")))


class Access(IntEnum):
    NONE = 0
    READ = 1
    FULL = 2
    """All that the file's permissions allow."""


View = dict[Path, Access]
"""The access to some real paths. Any other path has the access of its nearest listed parent, or else ``FULL``."""


def resolve_view(boundary: Boundary, exports: Iterable[Path] = ()) -> View:
    """Return the view of a boundary. What the study's dataset shares with another dataset is its own.

    ``exports`` are further real paths with other datasets' rows.
    """
    own_roots = set(map(resolve, boundary.own_data))
    own_targets: set[Path] = set()
    if boundary.other_data:  # otherwise no link can lead into a dataset that is hidden
        own_targets = _find_link_targets(own_roots)

    other_roots = set(map(resolve, boundary.other_data))
    other_targets = {path for path in _find_link_targets(other_roots) if not _is_within(path, _SYSTEM_DIRECTORIES)}
    own = own_roots | own_targets
    view = {path: Access.NONE for path in other_roots.union(other_targets, exports) if not _is_within(path, own)}

    hidden = set(map(resolve, boundary.hidden))
    read_only = set(map(resolve, boundary.read_only))
    protected = hidden | read_only
    for target in own_targets:
        # Code that can write in its dataset can also create a link there.
        if not _is_within(target, protected) and find_access(view, target) is Access.NONE:
            view[target] = Access.FULL

    view.update(dict.fromkeys(hidden, Access.NONE))
    view.update(dict.fromkeys(read_only, Access.READ))
    product = Path(appliance.__file__).parents[1]
    for path in (*boundary.software, Path(sys.prefix), Path(sys.base_prefix), product):
        view.setdefault(resolve(path), Access.FULL)
    for path in (*own_roots, *map(resolve, boundary.own_directories)):
        view[path] = Access.FULL
    return view


def find_access(view: View, path: Path) -> Access:
    for candidate in (path, *path.parents):
        if candidate in view:
            return view[candidate]
    return Access.FULL


def find_changes(view: View) -> View:
    """Return the entries whose access differs from that of their directory, with parents before their children."""
    return {path: view[path] for path in sorted(view) if view[path] is not find_access(view, path.parent)}


def _is_within(path: Path, roots: Collection[Path]) -> bool:
    return path in roots or any(parent in roots for parent in path.parents)


def _find_link_targets(roots: Iterable[Path]) -> set[Path]:
    """Return the real paths to which the symbolic links in these directories lead."""
    targets: set[Path] = set()
    for root in roots:
        targets |= _search_links(root)
    return targets


def _search_links(root: Path) -> set[Path]:
    targets: set[Path] = set()
    pending = deque([root])
    entries_without_link = 0
    while pending:
        for entry in _list_data(pending.popleft()):
            entries_without_link += 1
            if entry.is_symlink():
                entries_without_link = 0
                target = resolve(Path(entry))
                is_outside = not target.is_relative_to(root) and not root.is_relative_to(target)
                if is_outside and target not in targets:
                    targets.add(target)
                    pending.append(target)
            elif entry.is_dir():
                pending.append(Path(entry))

            if entries_without_link > MAX_ENTRIES_WITHOUT_LINK:
                return targets
    return targets


def _list_data(directory: Path) -> Iterator[os.DirEntry[str]]:
    """Yield a directory's entries, except hidden ones, and those of a virtual environment, which links to Python."""
    if os.path.exists(directory / "pyvenv.cfg"):
        return
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if not entry.name.startswith("."):
                yield entry
