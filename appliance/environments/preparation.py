"""Installs and removes a site's prepared files, one command at a time."""

import contextlib
import fcntl
import os
import pwd
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.config.prepared import INSTALLED_PREPARED_DIR, prepared_directory
from appliance.environments.builder import EnvironmentBuilder
from appliance.environments.pip_process import PackageSource
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.prepared_environment import (
    ENVIRONMENTS_DIR,
    Environment,
    environment_directory,
    read_environment,
)
from appliance.study_setup.prepared_weights import install_weights, remove_unused_weights
from appliance.system.files import state_errors
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.service_user import NODE_USER, TRAINER_USER, find_service_user
from appliance.trainer_jobs.site_python import default_python, study_python

INSTALLER_USER = "p2pfl-installer"
"""The system user who runs pip on an installed node. It has neither keys nor data."""


class Preparation(NamedTuple):
    """``environment`` is None if the study needs none at this site."""

    environment: Environment | None
    has_changed: bool
    has_new_packages: bool = False


def require_may_prepare(site: LocalSite, config: Config) -> None:
    """Raise OperatorError unless this user may change the site's prepared files."""
    if not site.is_installed:
        return
    if prepared_directory(config) != INSTALLED_PREPARED_DIR:
        raise OperatorError(
            "an installed node with another state directory can't have prepared files",
            remedy="give the dataset its own interpreter instead (docs/reference/running-code.md)",
        )
    if os.geteuid() != 0:
        raise OperatorError(f"only root may change {INSTALLED_PREPARED_DIR}", remedy="run this command with sudo")


def prepare_study(config: Config, study: Study, source: PackageSource, weights: Sequence[Path]) -> Preparation:
    """Install a study's packages and pinned files. The caller has the site's consent. Raises OperatorError."""
    prepared = prepared_directory(config).absolute()
    directory = environment_directory(config, study.task, default_python(config))
    with _locked_staging(prepared) as staging:
        environment = None if directory is None else read_environment(directory)
        is_current = environment is not None and not environment.is_outdated()
        if directory is None or is_current:
            return Preparation(environment, install_weights(study.task, weights, prepared))

        python = study_python(config, study)
        try:
            user = None
            if prepared == INSTALLED_PREPARED_DIR:
                _require_unchangeable_by_services(python)
                user = find_service_user(INSTALLER_USER)
            builder = EnvironmentBuilder(
                study=study, python=python, directory=directory, staging=staging, source=source, user=user
            )
            environment = builder.build()
        except OperatorError as error:
            if not weights:
                raise
            install_weights(study.task, weights, prepared)  # the site may get its packages in another way
            raise OperatorError(f"the pinned files are installed, but {error}") from None

        # The environment is published last, so that wrong weights leave nothing behind.
        has_new_weights = install_weights(study.task, weights, prepared)
        has_new_environment = builder.commit()
        return Preparation(
            environment, has_new_weights or has_new_environment, has_new_packages=environment is not None
        )


def remove_unused(config: Config, tasks: Sequence[TaskSettings]) -> list[Path]:
    """Remove what none of these tasks uses with this configuration, and return the paths. Raises OperatorError."""
    prepared = prepared_directory(config).absolute()
    if not prepared.exists():
        return []

    needed = set()
    for task in tasks:
        with contextlib.suppress(OperatorError):  # no environment is built for an invalid package
            needed.add(environment_directory(config, task, default_python(config)))

    removed = []
    with _locked_staging(prepared) as staging:
        for directory in sorted((prepared / ENVIRONMENTS_DIR).glob("*")):
            if directory not in needed and re.fullmatch("[0-9a-f]{64}", directory.name):
                directory.rename(staging / directory.name)  # an interrupted removal must not leave a part in use
                removed.append(directory)
        removed += remove_unused_weights(tasks, prepared)
    return removed


def remove_environment(config: Config, task: TaskSettings) -> list[Path]:
    """Remove a task's environment, and return its path if it had one. Raises OperatorError."""
    directory = environment_directory(config, task, default_python(config))
    if directory is None or not directory.exists():
        return []

    with _locked_staging(prepared_directory(config).absolute()) as staging:
        directory.rename(staging / directory.name)
    return [directory]


def _require_unchangeable_by_services(python: str) -> None:
    """An earlier study's code could have added a .pth file, which pip would run with the network and a password."""
    executable = Path(shutil.which(python) or python).absolute()
    libraries = executable.parent.parent.glob("lib*/python3*/site-packages")
    paths = [executable, executable.resolve(), *libraries]
    parents = [parent for path in paths for parent in path.parents]
    for path in filter(os.path.exists, [*paths, *parents]):
        with contextlib.suppress(KeyError):  # an owner without a name
            owner = pwd.getpwuid(path.stat().st_uid).pw_name
            if owner in (NODE_USER, TRAINER_USER):
                raise OperatorError(
                    f"{owner} can change {python}, because it owns {path}", remedy="use one that root owns"
                )


@contextlib.contextmanager
def _locked_staging(prepared: Path) -> Iterator[Path]:
    """Lock the prepared files, and yield an empty directory among them, from which files get their SELinux label."""
    with contextlib.ExitStack() as stack, state_errors("write", prepared):
        stack.callback(os.umask, os.umask(0o022))  # the trainer must be able to read the result
        prepared.mkdir(parents=True, exist_ok=True)
        lock = os.open(prepared / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        stack.callback(os.close, lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OperatorError(
                "another study prepare or study prune is running", remedy="repeat this afterwards"
            ) from None

        parent = prepared / "staging"
        shutil.rmtree(parent, ignore_errors=True)  # of a run that was killed
        parent.mkdir(exist_ok=True)
        stack.callback(shutil.rmtree, parent, ignore_errors=True)
        staging = Path(tempfile.mkdtemp(dir=parent))
        staging.chmod(0o711)
        yield staging
