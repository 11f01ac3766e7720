"""Builds a study's environment in a staging directory, and then renames it."""

import ctypes
import importlib.metadata
import os
import pwd
import re
import shutil
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.consent.approvals import current_user
from appliance.environments.layout import assemble
from appliance.environments.pip_process import OWN_DISTRIBUTION, Interpreter, PackageSource, Pip
from appliance.environments.substitutes import resolve_with_substitutes
from appliance.protocol.requirements import PYTORCH_PART, Requirement, normalize_name, study_requirements
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.prepared_environment import Environment, EnvironmentRecord, list_distributions
from appliance.system.files import fsync_directory, swap_directories
from appliance.task_types.registry import task_type

_ALWAYS_KEPT = re.compile(f"{PYTORCH_PART.pattern}|torchaudio|{OWN_DISTRIBUTION}")


@dataclass(frozen=True, slots=True, kw_only=True)
class EnvironmentBuilder:
    """Both methods raise OperatorError and OSError.

    Attributes:
        python: the base interpreter.
        directory: where the environment belongs.
        staging: an empty directory on the same file system.
        user: the user who runs pip; None is the caller.
    """

    study: Study
    python: str
    directory: Path
    staging: Path
    source: PackageSource
    user: pwd.struct_passwd | None

    @property
    def _staged(self) -> Path:
        return self.staging / "environment"

    def build(self) -> Environment | None:
        """Return what ``commit`` will install; None if the base interpreter has all packages."""
        python = os.path.abspath(shutil.which(self.python) or self.python)
        pip = Pip(python, self.source, self.staging, self.user)
        base = pip.describe()
        kept = _find_kept_packages(self.study.task, base)
        requirements = study_requirements(self.study.task)

        wanted = [_pip_requirement(each, kept) for each in requirements if each.name != OWN_DISTRIBUTION]
        if not wanted:
            return None
        packages = resolve_with_substitutes(pip, wanted, kept, base.versions)
        if not packages:
            return None

        record = EnvironmentRecord(
            study=self.study.name,
            digest=self.study.digest,
            prepared_by=current_user(),
            prepared_at=datetime.now(UTC).isoformat(timespec="seconds"),
            requirements=[requirement.text for requirement in requirements],
            packages=packages,
            libraries=base.venv_libraries,
            base_python=python,
            base_libraries=base.libraries,
            base_packages=list_distributions(base.libraries),
        )
        environment = Environment(self.directory, record)
        assemble(self._staged, pip.unpack(packages), base, environment)
        _sync_file_system(self._staged)
        return environment

    def commit(self) -> bool:
        """Replace the former environment, which moves to ``staging``. Return whether anything has changed."""
        is_built = self._staged.exists()
        has_former = self.directory.exists()
        self.directory.parent.mkdir(exist_ok=True)
        if is_built and has_former:
            swap_directories(self._staged, self.directory)
        elif is_built:
            self._staged.rename(self.directory)
        elif has_former:
            self.directory.rename(self._staged)

        fsync_directory(self.directory.parent)
        return is_built or has_former


def _find_kept_packages(task: TaskSettings, base: Interpreter) -> dict[str, str]:
    """Return the versions of the base interpreter's packages that an environment never replaces."""
    names = set(filter(_ALWAYS_KEPT.fullmatch, base.versions))
    if not task_type(task).runs_program:  # the trainer itself runs in the environment
        for dependency in importlib.metadata.requires(OWN_DISTRIBUTION) or ():
            if "extra ==" not in dependency:
                name = re.split(r"[^\w.-]", dependency)[0]
                names.add(normalize_name(name))
    return {name: version for name, version in base.versions.items() if name in names}


def _pip_requirement(requirement: Requirement, kept: dict[str, str]) -> Requirement:
    """Only a pin insists on its version of a package that is kept, so that pip reports the conflict."""
    if requirement.name in kept and not requirement.is_pin:
        return replace(requirement, specifier="")
    return requirement


def _sync_file_system(directory: Path) -> None:
    """An environment has thousands of files, and one ``fsync`` for each would take minutes."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor) != 0:
            raise OperatorError(f"{directory} can't be written ({os.strerror(ctypes.get_errno())})")
    finally:
        os.close(descriptor)
