"""Keeps temporary files and caches working if Landlock lets code create nothing where they usually are."""

import contextlib
import os
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path

from appliance.system.file_identity import resolve
from appliance.trainer.confinement.boundary import absolute_paths
from appliance.trainer.confinement.landlock_rules import LandlockRules
from appliance.trainer.confinement.working_directory import link_entries

_SUBSTITUTE_HOME = ".local/share/p2pfl-node/home"
"""Not in ~/.cache, which people delete, because code may save a checkpoint in its home."""
_DIRECTORY_SUFFIXES = ("_HOME", "_DIR", "_CACHE")


def provide_directories(rules: LandlockRules, environment: Mapping[str, str]) -> dict[str, str]:
    """Create the directories that the code can't, and return the environment variables that lead to them."""
    for name, path in absolute_paths(environment).items():
        if name.endswith(_DIRECTORY_SUFFIXES) and _is_in_closed_directory(rules, resolve(path)):
            with contextlib.suppress(OSError):  # the code could not have created it either
                path.mkdir(mode=0o700, parents=True)

    variables = {}
    temporary = resolve(Path(environment.get("TMPDIR") or tempfile.gettempdir()))
    if not rules.is_writable(temporary):
        with contextlib.suppress(OSError):
            variables["TMPDIR"] = str(_provide_temporary(temporary))

    home = resolve(Path(environment.get("HOME") or os.path.expanduser("~")))
    if not rules.is_writable(home):
        with contextlib.suppress(OSError):
            variables["HOME"] = str(_provide_home(home))
    return variables


def _is_in_closed_directory(rules: LandlockRules, path: Path) -> bool:
    """Return whether a path is missing, and its nearest existing directory takes no new entry."""
    nearest = next(candidate for candidate in (path, *path.parents) if os.path.exists(candidate))
    return nearest != path and not rules.is_writable(nearest)


def _provide_temporary(parent: Path) -> Path:
    """Return a directory of this user. Its name is short, because a data loader creates Unix sockets in it."""
    directory = parent / f"p2pfl-{os.geteuid()}"
    directory.mkdir(mode=0o700, exist_ok=True)
    status = directory.lstat()
    if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
        return directory
    return Path(tempfile.mkdtemp(prefix="p2pfl-", dir=parent))  # another user has taken the name


def _provide_home(home: Path) -> Path:
    """Return a directory with a link to each entry of ``home``, in which a library can create its own entry."""
    substitute = home / _SUBSTITUTE_HOME
    substitute.mkdir(mode=0o700, parents=True, exist_ok=True)
    link_entries(substitute, list(home.iterdir()))
    return substitute
