"""Finds the environment that ``study prepare`` has built for a study. Nothing here starts its interpreter."""

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.config.prepared import prepared_directory
from appliance.protocol.requirements import study_requirements
from appliance.protocol.settings import TaskSettings
from appliance.task_types.registry import task_type

ENVIRONMENTS_DIR = "environments"
RECORD_FILE = "record.json"


class InstalledPackage(Struct, frozen=True):
    """``sha256`` is the digest of the package's wheel, in hexadecimal."""

    name: str
    version: str
    sha256: str


class EnvironmentRecord(Struct, frozen=True, kw_only=True):
    """What an environment holds, and who has built it for which study.

    Attributes:
        base_python: the interpreter whose libraries the environment extends.
        base_libraries: the directories of those libraries.
        base_packages: the result of ``list_distributions`` for these directories, when the environment was built.
        libraries: the directory of ``packages``, relative to the environment.
    """

    study: str
    digest: str
    prepared_by: str
    prepared_at: str
    requirements: list[str]
    packages: list[InstalledPackage]
    libraries: str
    base_python: str
    base_libraries: list[str]
    base_packages: list[str]


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_record_decoder = msgspec.json.Decoder(EnvironmentRecord)


@dataclass(frozen=True, slots=True)
class Environment:
    directory: Path
    record: EnvironmentRecord

    @property
    def python(self) -> Path:
        return self.directory / "bin" / "python"

    @property
    def libraries(self) -> Path:
        return self.directory / self.record.libraries

    def is_outdated(self) -> bool:
        """Return whether the base interpreter has other packages than those with which pip has chosen the wheels."""
        return list_distributions(self.record.base_libraries) != self.record.base_packages


def list_distributions(directories: Iterable[str]) -> list[str]:
    """Return the names and versions of the packages in these directories, except this project."""
    names = [path.stem for directory in directories for path in Path(directory).glob("*.dist-info")]
    return sorted(name for name in names if not name.startswith("p2pfl_node-"))


def base_python(config: Config, task: TaskSettings, trainer_python: str) -> str:
    """Return the interpreter that a site has configured for a task. ``trainer_python`` is the trainer's own."""
    data = config.data.get(task.data)
    if data is not None and data.python:
        return str(data.python)
    if config.trainer.python and task_type(task).runs_program:
        return str(config.trainer.python)
    return trainer_python


def environment_directory(config: Config, task: TaskSettings, trainer_python: str) -> Path | None:
    """Return where a task's environment belongs; None if it needs none. Raises OperatorError for an invalid package.

    Studies with the same packages and the same base interpreter share the directory.
    """
    if not task.bundle:  # a site may accept other studies without any consent to their author's code
        return None
    requirements = study_requirements(task)
    if not requirements:
        return None

    python = base_python(config, task, trainer_python)
    executable = Path(shutil.which(python) or python)
    identity = [
        # The interpreters of virtual environments are links to one file, whose name has Python's version.
        os.path.realpath(executable.parent),
        os.path.realpath(executable),
        task_type(task).runs_program,
        [(requirement.text, requirement.is_pin) for requirement in requirements],
    ]
    key = hashlib.sha256(msgspec.json.encode(identity)).hexdigest()
    return prepared_directory(config).absolute() / ENVIRONMENTS_DIR / key


def read_environment(directory: Path) -> Environment | None:
    """Return the environment in a directory; None if there is none, or if it can't run any more."""
    try:
        record = _record_decoder.decode((directory / RECORD_FILE).read_bytes())
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return None

    environment = Environment(directory, record)
    paths = [environment.python, environment.libraries, *map(Path, record.base_libraries)]
    if not all(os.path.exists(path) for path in paths):
        return None
    return environment


def outdated_warning(python: Path | str, study: str) -> str:
    """Return a warning if an interpreter is that of an outdated environment; otherwise an empty string."""
    environment = read_environment(Path(python).parent.parent)
    if environment is None or not environment.is_outdated():
        return ""
    return (
        f"the packages of {environment.record.base_python} have changed since the study's environment was built; "
        f"build it again with p2pfl-node study prepare {study}"
    )


def find_environment(config: Config, task: TaskSettings, trainer_python: str) -> Environment | None:
    """Return the environment that this site has prepared for a task, or None."""
    with contextlib.suppress(OperatorError):  # no environment is built for an invalid package
        if directory := environment_directory(config, task, trainer_python):
            return read_environment(directory)
    return None


def with_environment(config: Config, task: TaskSettings, trainer_python: str) -> Config:
    """Return the configuration in which the task's dataset has the prepared interpreter, if there is one."""
    environment = find_environment(config, task, trainer_python)
    if environment is None or task.data not in config.data:
        return config

    data = replace(config.data[task.data], python=environment.python)
    return replace(config, data={**config.data, task.data: data})
