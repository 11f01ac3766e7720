"""Lists and removes what studies' code has left at a site: workspaces, kept state, copies of pinned files, and caches.

Without systemd, root runs this job itself, so it follows no link below the trainer's directory.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple

from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.system.files import TRAINER_SERVICE_DIR
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR, is_workspace_in_use
from appliance.trainer.loading.working_copies import PINNED_COPY_PREFIX
from appliance.trainer.loading.workspace import CHECKPOINT_DIR, KEPT_STATE_PREFIX, WORKSPACES_DIR
from appliance.trainer_jobs.job import Caller, Job
from appliance.trainer_jobs.trainer_directory import can_read_trainer_dir, trainer_dir

Kind = Literal["workspace", "kept state", "pinned files", "cache"]

_TRAINER_PATTERNS: dict[str, Kind] = {
    f"{WORKSPACES_DIR}/*": "workspace",
    f"{SCRATCH_DIR}/{PINNED_COPY_PREFIX}*": "pinned files",
    f"{CHECKPOINT_DIR}/{KEPT_STATE_PREFIX}*/*-of-*": "kept state",
    "data": "cache",
    "huggingface/*": "cache",  # the HF_HOME that a failure advises
}
_HUGGING_FACE_CACHE = Path(".cache/huggingface")
"""Its parts are listed separately, because one has a study's rows, and another may have the site's models."""
_BLOCK_BYTES = 512


class StoredItem(Struct, frozen=True):
    """A directory, and the bytes that it takes on the disk."""

    path: str
    kind: Kind
    size: int


class StudyFiles(Struct, frozen=True):
    """``items`` is None if this user can't read the trainer's directory. ``workspaces`` is their parent directory."""

    workspaces: str
    items: list[StoredItem] | None


class _Location(NamedTuple):
    """A path whose ``root`` is trusted, and whose ``name`` a study's code may have filled with links."""

    root: Path
    name: Path
    kind: Kind


class StudyFilesJob(Job[StudyFiles], frozen=True):
    """Returns the items, largest first. If ``remove`` has paths, it removes and returns only those items."""

    result_type: ClassVar[Any] = StudyFiles

    config: Config
    remove: tuple[str, ...] = ()

    @property
    def code(self) -> None:
        return None

    @property
    def is_read_only(self) -> bool:
        return not self.remove

    def run(self, _: Caller) -> StudyFiles:
        directory = trainer_dir(self.config).absolute()
        workspaces = str(directory / WORKSPACES_DIR)
        if not can_read_trainer_dir(self.config):
            return StudyFiles(workspaces=workspaces, items=None)

        locations = {str(location.root / location.name): location for location in _find_locations(directory)}
        if self.remove:
            locations = {path: _require_removable(path, locations) for path in self.remove}

        items = []
        for path, location in locations.items():
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), _open_parent(location) as parent:
                items.append(StoredItem(path=path, kind=location.kind, size=_measure(location.name.name, parent)))
                if self.remove:
                    _remove(location, parent)
        return StudyFiles(workspaces=workspaces, items=sorted(items, key=lambda item: item.size, reverse=True))


def _find_locations(directory: Path) -> Iterator[_Location]:
    # The service's HOME is its directory. A person's HOME also has caches that no study has written.
    if directory == TRAINER_SERVICE_DIR:
        home = directory
        caches = ".cache/*"
    else:
        home = Path.home()
        caches = ".cache/torch"

    searches = [(directory, pattern, kind) for pattern, kind in _TRAINER_PATTERNS.items()]
    searches += [(home, caches, "cache"), (home, f"{_HUGGING_FACE_CACHE}/*", "cache")]
    for root, pattern, kind in searches:
        for path in sorted(root.glob(pattern)):
            name = path.relative_to(root)
            is_own_directory = os.path.isdir(path) and path.resolve() == root.resolve() / name
            if is_own_directory and name != _HUGGING_FACE_CACHE and str(name).isprintable():
                yield _Location(root=root, name=name, kind=kind)


def _require_removable(path: str, locations: dict[str, _Location]) -> _Location:
    location = locations.get(path)
    if location is None:
        raise OperatorError(f"--remove: {path} is neither a workspace nor a cache", remedy="see p2pfl-node study files")
    if any(is_workspace_in_use(location.root / SCRATCH_DIR, each) for each in _find_workspaces(location)):
        raise OperatorError(f"--remove: a study's code is running in {path}; pause the study, or wait until it ends")
    return location


def _find_workspaces(location: _Location) -> Iterator[Path]:
    """Yield the workspaces whose code may use a location. The name of a kept state begins with that of its study."""
    if location.kind != "kept state":
        yield location.root / location.name
        return

    for workspace in location.root.glob(f"{WORKSPACES_DIR}/*"):
        study, _, _ = workspace.name.rpartition("-")
        if location.name.name.startswith(f"{study}-"):
            yield workspace


@contextlib.contextmanager
def _open_parent(location: _Location) -> Iterator[int]:
    """Yield a descriptor of a location's parent. Raises NotADirectoryError if a link has just taken its place."""
    with contextlib.ExitStack() as stack:
        fd = os.open(location.root, os.O_PATH | os.O_DIRECTORY)
        stack.callback(os.close, fd)
        for part in location.name.parts[:-1]:
            fd = os.open(part, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
            stack.callback(os.close, fd)
        yield fd


def _measure(name: str, parent: int) -> int:
    """Return the bytes of the readable files below a directory. A file with several names counts once."""
    sizes = {}
    with contextlib.suppress(PermissionError, RecursionError):
        for _, _, files, directory in os.fwalk(name, dir_fd=parent):
            for file in files:
                with contextlib.suppress(OSError):  # a running script has just removed it
                    status = os.stat(file, dir_fd=directory, follow_symlinks=False)
                    sizes[status.st_ino] = status.st_blocks * _BLOCK_BYTES
    return sum(sizes.values())


def _remove(location: _Location, parent: int) -> None:
    try:
        shutil.rmtree(location.name.name, dir_fd=parent)
    except (OSError, RecursionError) as error:
        raise OperatorError(f"can't remove all of {location.root / location.name}: {error}") from None
