"""What a study's code must not open at a site, and what is its own, as node.toml and the state directory name it."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import DataName
from appliance.config.config import Config
from appliance.config.prepared import prepared_directory
from appliance.consent.privacy_limit import data_paths
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.system.files import fsync_directory, state_errors
from appliance.task_types.registry import task_type
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR, package_links_path, task_scratch_parent
from appliance.trainer.loading.workspace import (
    CACHE_DIR,
    CHECKPOINT_DIR,
    WORKSPACES_DIR,
    cache_path,
    kept_state_path,
    revision_state_path,
    workspace_path,
)

_STUDY_DIRS = (WORKSPACES_DIR, SCRATCH_DIR, CACHE_DIR)
"""The directories of the trainer in which studies' code writes."""
_RECORD_DIRS = ("privacy", "analyses", "trained-samples", "local-layers", "own", CHECKPOINT_DIR)
"""The directories with the trainer's own records. A task shares its process with the code that keeps them."""
_RESTORE_PATTERN = "before-restore-*"


class Boundary(Struct, frozen=True, kw_only=True):
    """The limits of one study's code. It can use every path that is not listed here.

    Attributes:
        dataset: the name of the study's dataset.
        datasets: all datasets of the site.
        own_data, other_data: the paths of the study's dataset, and those of the others.
        own_inodes: the inodes of ``own_data``. A process may lose its access to a file that is replaced.
        other_inodes: the inodes of ``other_data``. A process may have access to a file that replaces one.
        hidden, read_only: directories of the trainer.
        own_directories: the study's directories inside ``hidden``.
        software: the interpreters, code and caches, which stay usable inside another dataset's directory.
        code_dir: the site's directory of modules, which Python must be able to list.
        allows_unconfined: whether the code may run beside other datasets if nothing can confine it.
        confines_further: whether the process confines a child itself, for which it must list the directories.
    """

    dataset: DataName
    datasets: dict[DataName, Data]
    trainer_dir: Path
    own_data: tuple[Path, ...]
    other_data: tuple[Path, ...]
    own_inodes: tuple[int, ...] = ()
    other_inodes: tuple[int, ...] = ()
    hidden: tuple[Path, ...] = ()
    read_only: tuple[Path, ...] = ()
    own_directories: tuple[Path, ...] = ()
    software: tuple[Path, ...] = ()
    code_dir: Path | None = None
    allows_unconfined: bool = False
    confines_further: bool = False

    @property
    def is_empty(self) -> bool:
        return not (self.other_data or self.hidden or self.read_only)

    def lacks_any(self, datasets: Mapping[DataName, Data]) -> bool:
        """Return whether these datasets have a path that this boundary does not know."""
        known = {*self.own_data, *self.other_data}
        return any(not known.issuperset(data_paths(data)) for data in datasets.values())

    def has_replaced_data(self, earlier: "Boundary") -> bool:
        """Return whether a path of the study's dataset leads to another file than at an earlier time."""
        if self.own_data != earlier.own_data:
            return False
        return any(now not in (0, before) for now, before in zip(self.own_inodes, earlier.own_inodes, strict=True))

    def has_replaced_other_data(self) -> bool:
        """Return whether a path of another dataset now leads to another file. In a unit, it leads to a mount."""
        inodes = map(_inode, self.other_data)
        return any(now not in (0, before) for now, before in zip(inodes, self.other_inodes, strict=True))

    def is_met_by(self, applied: "Boundary") -> bool:
        """Return whether a process that has an earlier boundary can do the work for this one."""
        is_same_study = self.own_directories == applied.own_directories
        has_same_paths = (self.own_data, self.other_data) == (applied.own_data, applied.other_data)
        return is_same_study and has_same_paths and not self.has_replaced_data(applied)

    def with_directory(self, directory: Path) -> "Boundary":
        """Return this boundary with a further directory that the code may use."""
        return replace(self, own_directories=(*self.own_directories, directory))


def prepare_directories(trainer_dir: Path, *others: Path) -> None:
    """Create the trainer's directories, since confined code can't, and only existing ones can be mounted over.

    Raises StateError.
    """
    standard = [trainer_dir / name for name in (*_STUDY_DIRS, *_RECORD_DIRS)]
    for directory in (trainer_dir, *standard, *others):
        with state_errors("create", directory):
            if not directory.is_dir():
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
                fsync_directory(directory.parent)


def trainer_boundary(config: Config, study: Study, trainer_dir: Path) -> Boundary:
    """Return the boundary of a program or a task in the trainer."""
    trainer_dir = trainer_dir.absolute()
    hidden = [trainer_dir / name for name in _STUDY_DIRS]
    own = [workspace_path(trainer_dir, study)]
    records = [trainer_dir / name for name in _RECORD_DIRS]
    read_only = []
    if task_type(study.task).runs_program:
        hidden += records
        own.append(kept_state_path(trainer_dir, study))
        if study.amends:
            own.append(revision_state_path(trainer_dir, study))
    else:
        cache = cache_path(trainer_dir, study, has_other_datasets=len(config.data) > 1)
        own += [*records, cache, task_scratch_parent(trainer_dir, study)]
        read_only.append(package_links_path(trainer_dir))

    boundary = _dataset_boundary([config], study.task.data, trainer_dir)
    return replace(
        boundary,
        hidden=(*hidden, *_find_leftovers(trainer_dir)),
        read_only=tuple(read_only),
        own_directories=tuple(own),
    )


def trial_boundary(
    configs: Sequence[Config], study: Study | None, trainer_dirs: Sequence[Path], inputs: Iterable[Path] = ()
) -> Boundary:
    """Return the boundary of a dry run or a command, which works in temporary directories.

    Args:
        configs, trainer_dirs: those of each site whose data the code could reach.
        study: None if the code needs no dataset.
        inputs: the data that the user has given to the command.
    """
    hidden = []
    records = []
    for trainer_dir in map(Path.absolute, trainer_dirs):
        hidden += [trainer_dir / name for name in _STUDY_DIRS]
        hidden += _find_leftovers(trainer_dir)
        records += [trainer_dir / name for name in _RECORD_DIRS]

    read_only = []
    if study is None or task_type(study.task).runs_program:
        hidden += records
    else:
        read_only = records

    name = "" if study is None else study.task.data
    boundary = _dataset_boundary(configs, name, trainer_dirs[0].absolute())
    return replace(
        boundary,
        own_data=(*boundary.own_data, *map(Path.absolute, inputs)),
        hidden=_existing(hidden),
        read_only=_existing(read_only),
        confines_further=study is not None and study.is_private_script,
    )


def _dataset_boundary(configs: Sequence[Config], name: DataName, trainer_dir: Path) -> Boundary:
    own_data = []
    other_data = []
    software: list[Path] = []
    for config in configs:
        software += _find_software(config, config.data.get(name, Data()))
        for data_name, data in config.data.items():
            if data_name == name:
                own_data += data_paths(data)
            else:
                other_data += data_paths(data)

    first = configs[0]
    return Boundary(
        dataset=name,
        datasets=dict(first.data),
        trainer_dir=trainer_dir,
        own_data=tuple(own_data),
        other_data=tuple(other_data),
        own_inodes=tuple(map(_inode, own_data)),
        other_inodes=tuple(map(_inode, other_data)),
        software=tuple(software),
        code_dir=first.studies.code,
        allows_unconfined=first.trainer.allow_unconfined_code,
    )


def _find_software(config: Config, data: Data) -> list[Path]:
    paths = [prepared_directory(config), *absolute_paths(data.environment or {}).values()]
    if config.studies.code is not None:
        paths.append(config.studies.code)
    if python := data.python or config.trainer.python:
        paths.append(python.parent.parent)
        paths.append(python.resolve().parent.parent)  # the base of a virtual environment
    return paths


def absolute_paths(variables: Mapping[str, str]) -> dict[str, Path]:
    """Return the environment variables whose values are absolute paths."""
    return {name: Path(value) for name, value in variables.items() if value.startswith("/")}


def _find_leftovers(trainer_dir: Path) -> list[Path]:
    """Return the directories with the workspaces and ledgers that a restore has replaced."""
    try:
        return sorted(trainer_dir.glob(_RESTORE_PATTERN))
    except PermissionError:
        return []


def _existing(paths: Iterable[Path]) -> tuple[Path, ...]:
    return tuple(path for path in paths if _inode(path))


def _inode(path: Path) -> int:
    """Return 0 for a path that this process can't reach."""
    try:
        return path.stat().st_ino
    except OSError:
        return 0
