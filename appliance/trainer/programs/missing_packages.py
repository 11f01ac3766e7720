"""Asks a site's interpreter which packages it lacks for a study."""

import json
import subprocess
import sys

import msgspec
from msgspec import Struct

from appliance.common.errors import MissingPackageError, OperatorError
from appliance.protocol.bundle import Bundle
from appliance.protocol.requirements import recorded_requirements
from appliance.protocol.settings import Data, TaskSettings
from appliance.task_types.registry import task_type
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.programs import probe
from appliance.trainer.programs.environment import dataset_variables, inherited_environment
from appliance.trainer.programs.package_versions import describe_absent
from appliance.trainer.programs.versions import find_package_mismatches, find_unmet_dependencies, read_dependencies

PROBE_TIMEOUT_S = 60.0


class MissingPackages(Struct, frozen=True):
    """What an interpreter lacks.

    Attributes:
        errors: what the code can't start without.
        warnings: what the code may not need.
        versions: the installed version of each package of ``task.requirements``.
        can_run: false if the interpreter itself has failed.
    """

    errors: list[str]
    warnings: list[str] = []
    versions: dict[str, str] = {}
    can_run: bool = True

    def to_error(self, task: TaskSettings) -> OperatorError:
        """Return ``errors`` as a MissingPackageError, unless the interpreter fails or has the task's packages."""
        text = f"this site lacks {'; '.join(self.errors)}"
        has_recorded_packages = bool(self.versions) and probe.NOT_INSTALLED not in self.versions.values()
        if self.can_run and (task.packages or not has_recorded_packages):
            return MissingPackageError(text)
        return OperatorError(text)


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_missing_decoder = msgspec.json.Decoder(MissingPackages)


def run_probe(python: str, data: Data, request: object, *options: str, boundary: Boundary | None = None) -> bytes:
    """Return the probe's JSON. Raises OSError or SubprocessError."""
    command = [python, probe.__file__, *options]
    environment = inherited_environment() | dataset_variables(data, python)
    pipe = subprocess.PIPE
    with launch.spawn(boundary, command, environment, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL) as process:
        try:
            output, _ = process.communicate(json.dumps(request).encode(), PROBE_TIMEOUT_S)
        finally:
            process.kill()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)

    _, _, last_line = output.rpartition(b"\n")
    return last_line


def find_missing_packages(
    python: str,
    task: TaskSettings,
    bundle: Bundle | None,
    data: Data | None = None,
    libraries: str = "",
    *,
    boundary: Boundary | None = None,
) -> MissingPackages:
    """Ask an interpreter what it lacks for a task; "" stands for this interpreter. None of the bundle's code runs.

    A package can run code when its interpreter starts, to which ``boundary`` applies.
    """
    python = python or sys.executable
    data = data or Data()
    runs_program = task_type(task).runs_program
    modules = task_type(task).program_imports
    packages = task.packages if runs_program else {}  # ``task_code`` checks the packages of other tasks
    files = {} if bundle is None else dict(bundle.files)
    recorded = [requirement.name for requirement in recorded_requirements(task)]
    dependencies = read_dependencies(files.get("pyproject.toml", ""))
    names = [*recorded, *packages, *(name for name, _ in dependencies)]
    request = probe.Request(files=files, modules=list(modules), packages=names, libraries=libraries)
    key = f"data.{task.data}.python" if data.python else "trainer.python"

    try:
        missing = _missing_decoder.decode(run_probe(python, data, request, boundary=boundary))
    except (OSError, subprocess.SubprocessError, msgspec.MsgspecError) as error:
        if isinstance(error, OSError):
            reason = error.strerror
        else:
            reason = "it is not Python 3.11 or later, or can't parse the code"
        return MissingPackages(errors=[f"{key}: {python} can't be run ({reason})"], can_run=False)

    location = f" in {python}"
    if runs_program or data.python:
        location += f" ({key})"
    mismatches = find_package_mismatches(packages, missing.versions)
    errors = [message + location for message in (*missing.errors, *mismatches)]

    warnings = list(missing.warnings)
    warnings += find_unmet_dependencies(dependencies, missing.versions)
    warnings += describe_absent(task, missing.versions, missing.warnings)
    versions = {name: missing.versions[name] for name in recorded}
    return MissingPackages(errors=errors, warnings=warnings, versions=versions)
