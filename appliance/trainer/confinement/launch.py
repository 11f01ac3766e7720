"""Starts a process within a boundary, by the means that this machine has."""

import contextlib
import logging
import os
import pwd
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from appliance.common.errors import OperatorError
from appliance.consent.privacy_limit import sharing_variables
from appliance.system import landlock
from appliance.system.effective_user import acting_as
from appliance.system.file_identity import resolve
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.confinement.cache_directories import provide_directories
from appliance.trainer.confinement.exports import find_exports
from appliance.trainer.confinement.landlock_rules import LandlockRules
from appliance.trainer.confinement.unit_client import Unit, UnitProcess, has_launcher
from appliance.trainer.confinement.view import Access, resolve_view
from appliance.trainer.confinement.working_directory import describe_closed_directory

_THREAD_EXIT_TIMEOUT_S = 0.5
_THREAD_POLL_INTERVAL_S = 0.005
_ALLOW_REMEDY = "let all approved code read all datasets, with allow_unconfined_code = true in [trainer] of node.toml"

log = logging.getLogger(__name__)


class UnconfinedError(OperatorError):
    """Nothing can keep a study's code from the site's other datasets."""

    kind = "unconfined"


def has_landlock() -> bool:
    """Return whether Landlock can confine code, and still lets it move its own files."""
    return landlock.abi_version() >= landlock.REFER_VERSION


def can_confine() -> bool:
    return has_landlock() or has_launcher()


def may_expose_export(boundary: Boundary) -> bool:
    """Return whether a process with this boundary may be able to open a new export of another dataset.

    A unit ends by itself in that case.
    """
    return has_landlock() and boundary.has_replaced_other_data()


def require_confinement(boundary: Boundary) -> None:
    """Raise UnconfinedError if this process can't confine code, and the site has a dataset to protect from it."""
    if not can_confine() and _needs_confinement(boundary):
        raise UnconfinedError(
            "this site has several datasets, and nothing here can keep a study's code from the others: that needs "
            "Landlock (Linux 5.19 or later), or the packaged trainer service",
            remedy=f"use either, or keep one dataset, or {_ALLOW_REMEDY}",
        )


def _needs_confinement(boundary: Boundary) -> bool:
    if boundary.allows_unconfined or not boundary.other_data:
        return False
    view = resolve_view(boundary)
    return any(view.get(resolve(path)) is Access.NONE for path in boundary.other_data)


def spawn(
    boundary: Boundary | None,
    command: Sequence[str],
    environment: Mapping[str, str],
    user: pwd.struct_passwd | None = None,
    **options: Any,
) -> subprocess.Popen[bytes]:
    """Like ``subprocess.Popen``, within a boundary if there is one. Raises OperatorError and OSError.

    ``user`` is who the process becomes in its ``preexec_fn``.
    """
    if boundary is not None and has_landlock():
        return _spawn_with_landlock(boundary, command, environment, user, options)
    if boundary is not None and (unit := _start_unit(boundary)):
        return UnitProcess(unit, command, env=_unit_environment(boundary, environment), **options)
    return subprocess.Popen(command, env=environment, **options)  # noqa: S603 - approved code


def execute(boundary: Boundary | None, command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Like ``spawn``, but replace this process."""
    if boundary is not None and has_landlock():
        environment = {**environment, **_enforce(boundary, environment)}
    elif boundary is not None and (unit := _start_unit(boundary)):
        for descriptor in unit.descriptors:
            os.set_inheritable(descriptor, True)
        command = unit.proxy_command(command, signals_group=False)
        environment = _unit_environment(boundary, environment)
    os.execve(command[0], list(command), environment)  # noqa: S606 - the operator's own Python


def _start_unit(boundary: Boundary) -> Unit | None:
    """Return None if there is no unit, and the code may run without one."""
    require_confinement(boundary)
    if not has_launcher():
        return None

    try:
        return Unit(boundary)
    except OperatorError as error:
        if _needs_confinement(boundary):
            advised = error.with_further_remedy(f"or {_ALLOW_REMEDY}")
            raise UnconfinedError(advised.cause, remedy=advised.remedy) from None
        log.warning("the study's code runs unconfined: %s", error)
        return None


def _unit_environment(boundary: Boundary, environment: Mapping[str, str]) -> dict[str, str]:
    variables = {**environment, **sharing_variables(boundary.dataset, boundary.datasets)}
    variables.pop("JOURNAL_STREAM", None)  # a task then logs to the trainer's standard error, not as another unit
    return variables


def _spawn_with_landlock(
    boundary: Boundary,
    command: Sequence[str],
    environment: Mapping[str, str],
    user: pwd.struct_passwd | None,
    options: dict[str, Any],
) -> subprocess.Popen[bytes]:
    with contextlib.nullcontext() if user is None else acting_as(user):  # it creates the user's directories
        ruleset, variables = _prepare_landlock(boundary, environment, options.get("cwd"))
    prepare = options.pop("preexec_fn", None)

    def enter() -> None:
        if prepare is not None:
            prepare()
        ruleset.enforce()

    with contextlib.closing(ruleset):
        return subprocess.Popen(  # noqa: S603 - approved code
            command,
            env={**environment, **variables},
            preexec_fn=enter,  # noqa: PLW1509 - it makes only system calls, and takes no lock
            **options,
        )


def confine_this_thread(boundary: Boundary) -> None:
    """Confine this thread permanently, with the threads and processes that it starts. This needs Landlock."""
    variables = _enforce(boundary, os.environ)
    os.environ.update(variables)
    if "TMPDIR" in variables:
        tempfile.tempdir = None


def confine_this_process(boundary: Boundary) -> bool:
    """Apply a boundary permanently. Return False if that needs ``execute``. Raises UnconfinedError."""
    if not can_confine():
        require_confinement(boundary)
        return True
    if not has_landlock() or not _is_only_thread():
        return False
    confine_this_thread(boundary)
    return True


def _is_only_thread() -> bool:
    """A thread that has just been joined may need a moment to disappear."""
    deadline = time.monotonic() + _THREAD_EXIT_TIMEOUT_S
    while len(os.listdir("/proc/self/task")) > 1:
        if time.monotonic() > deadline:
            return False
        time.sleep(_THREAD_POLL_INTERVAL_S)
    return True


def _enforce(boundary: Boundary, environment: Mapping[str, str]) -> dict[str, str]:
    ruleset, variables = _prepare_landlock(boundary, environment)
    with contextlib.closing(ruleset):
        ruleset.enforce()
    return variables


def _prepare_landlock(
    boundary: Boundary, environment: Mapping[str, str], cwd: Path | str | None = None
) -> tuple[landlock.Ruleset, dict[str, str]]:
    """Return the ruleset, and the additions to the process's environment."""
    exports = find_exports(set(boundary.other_data) - set(boundary.own_data))
    # The names of files may identify persons, but with one dataset the code has their rows anyway.
    hides_names = bool(boundary.other_data) and not boundary.confines_further
    rules = LandlockRules(resolve_view(boundary, exports), hides_names=hides_names)
    variables = provide_directories(rules, environment)
    variables.update(describe_closed_directory(rules, Path(cwd or os.curdir)))
    variables.update(sharing_variables(boundary.dataset, boundary.datasets))

    search_path = [*sys.path, *environment.get("PYTHONPATH", "").split(os.pathsep)]
    import_paths = [Path(entry) for entry in search_path if os.path.isabs(entry)]
    if boundary.code_dir is not None:
        import_paths.append(boundary.code_dir)
    # The dataset may lie above the trainer's directory, and glob() takes a denied directory for an empty one.
    return rules.create_ruleset([*import_paths, *boundary.own_data]), variables
