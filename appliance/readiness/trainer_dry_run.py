"""The dry run of an approved study, in the running trainer. It writes only temporary files."""

import contextlib
import importlib.util
import logging
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

from msgspec.structs import replace

from appliance.common.data_problems import ReadinessProblem
from appliance.common.errors import OperatorError, StateError
from appliance.config.config import Config, load
from appliance.protocol.study import Study
from appliance.readiness.assessment import Obstacle, assess_readiness
from appliance.readiness.report import DryRun
from appliance.readiness.request import Depth, ReadinessRequest, StudyStart
from appliance.site.client import SOCKET, Site
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.study_setup.prepared_environment import outdated_warning
from appliance.tables.errors import EmptySetError
from appliance.task_types.registry import task_type
from appliance.trainer.confinement.boundary import Boundary, prepare_directories, trial_boundary
from appliance.trainer.confinement.launch import UnconfinedError, confine_this_process
from appliance.trainer.loading.bundle_folder import fetch_bundle
from appliance.trainer.loading.task_errors import print_traceback
from appliance.trainer.process.dataset_watch import ChangedDuringReadError, DatasetWatch
from appliance.trainer.programs.environment import find_task_dataset
from appliance.trainer_jobs.child_process import child_worker
from appliance.trainer_jobs.job import Caller, Code, Job, SilentCaller
from appliance.trainer_jobs.site_python import prepared_config, study_python

_NOT_LOADED = "the trainer has not loaded [data.{name}] as it is in node.toml; run p2pfl-node reload"
_BUSY = "the dry run waits until the trainer is idle, within its training hours"


class _ReadinessJob(Job[DryRunResult], frozen=True):
    result_type: ClassVar[Any] = DryRunResult

    order: DryRunOrder
    config: Config
    trainer_dir: Path

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.order.study, bundle=None)

    def run(self, _: Caller) -> DryRunResult:
        logging.disable(logging.WARNING)  # the task's messages would read like those of a round
        return _check(self.order, self.config, self.trainer_dir)


def confine_dry_run(order: DryRunOrder, config: Config, trainer_dir: Path) -> Boundary | None:
    """Confine this process permanently if the dry run needs that, or return the boundary for its worker.

    Raises UnconfinedError if the site can run no code of the study.
    """
    study = order.study
    if not study.task.code_digest:
        return None

    with contextlib.suppress(StateError):  # the study's work reports it
        prepare_directories(trainer_dir)
    boundary = trial_boundary([config], study, [trainer_dir])
    os.environ["TMPDIR"] = tempfile.gettempdir()  # the supervisor removes it
    if confine_this_process(boundary):
        return None

    runs_code = order.loads_data and not _find_skip_reason(study)
    runs_packages = study_python(prepared_config(config, study), study) != study_python(config, study)
    return boundary if runs_code or runs_packages else None


def check_readiness(
    order: DryRunOrder, file: Path, config: Config, trainer_dir: Path, boundary: Boundary | None = None
) -> DryRunResult:
    """Try a study. ``config`` has the datasets that the trainer has loaded, which may be older than ``file``.

    ``boundary`` is the result of ``confine_dry_run``.
    """
    prepared = prepared_config(config, order.study)
    job = _ReadinessJob(order=order, config=prepared, trainer_dir=trainer_dir)
    result = _check_in_dataset_process(job, boundary)
    if warning := outdated_warning(study_python(prepared, order.study), order.study.name):
        result = replace(result, warnings=(*result.warnings, warning))

    name = order.study.task.data
    if _needs_reload(name, file, config):
        text = _NOT_LOADED.format(name=name)
        if result.state == "failed":
            result = replace(result, reason=text)
        else:
            result = replace(result, warnings=(text, *result.warnings))
    return result


def _check_in_dataset_process(job: _ReadinessJob, boundary: Boundary | None) -> DryRunResult:
    """Run the checks, in a worker if they need a boundary, or the dataset's interpreter or variables."""
    data = find_task_dataset(job.order.study, job.config.data)
    needs_own_process = data is not None and data.needs_own_process
    if boundary is None and not needs_own_process:
        return _check(job.order, job.config, job.trainer_dir)

    os.environ["TMPDIR"] = tempfile.gettempdir()  # the supervisor removes it, also if the worker is killed
    try:
        with child_worker("", data=data, boundary=boundary) as worker:
            return worker.execute(job, SilentCaller(), output=None, print_line=_print_error)
    except UnconfinedError as error:
        return _failure(error, "other")
    except OperatorError as error:
        return _failure(error, "missing-software")


def _print_error(line: str) -> None:
    sys.stderr.write(f"{line}\n")


def _needs_reload(name: str, file: Path, config: Config) -> bool:
    try:
        return load(file).data.get(name) != config.data.get(name)
    except OperatorError:  # the trainer keeps what it has loaded
        return False


def _failure(reason: object, problem: ReadinessProblem | None) -> DryRunResult:
    return DryRunResult(state="failed", reason=str(reason), problem=problem)


def _check(order: DryRunOrder, config: Config, trainer_dir: Path) -> DryRunResult:
    study = order.study
    watch = DatasetWatch(study.task.data, lambda: config.data)
    bundle = None
    if study.task.bundle:
        try:
            with Site(config.state / SOCKET) as site:
                bundle = fetch_bundle(site, study.task)
        except OperatorError as error:  # it passes, so the other sites need not know
            return _failure(error, problem=None)

    start = StudyStart(id=order.id, task=order.task, origins=order.origins)
    request = ReadinessRequest(study=study, bundle=bundle, config=config, trainer_dir=trainer_dir, start=start)
    skip_reason = _find_skip_reason(study)
    depth = Depth.FIRST_STEP if order.loads_data and not skip_reason else Depth.SETTINGS
    assessment = assess_readiness(request, depth, reading=lambda: _reading_complete_export(watch))

    for obstacle in assessment.obstacles:
        print_traceback(obstacle.error, label=f"{config.node}, dry run")
    if assessment.obstacles:
        return _describe_obstacles(assessment.obstacles, study)
    if assessment.run is not None:
        return _describe_run(assessment.run, study)

    warnings = tuple(f"missing here: {text}" for text in assessment.doubtful_packages)
    if study.is_private_script:  # an idle trainer would find out no more
        return DryRunResult(state="unknown", reason=skip_reason, warnings=warnings)
    if order.loads_data:
        return DryRunResult(state="unknown", reason=skip_reason)
    if warnings:  # the study may never import that file, so only a full run can tell
        return DryRunResult(state="partial", reason=_BUSY, problem="missing-software", warnings=warnings)
    return DryRunResult(state="partial", reason=_BUSY)


def _find_skip_reason(study: Study) -> str:
    """Return why the trainer never tries a study's program; empty if it does."""
    if not task_type(study.task).runs_program:
        return ""
    if study.is_private_script:
        return (
            "a private script has no dry run, whose outcome would depend on the rows; unless you have done so, try it "
            f"with p2pfl-node study prepare {study.name}"
        )
    if study.privacy.epsilon is not None:
        return "its program accounts for its own privacy loss, so it has no dry run"
    if importlib.util.find_spec("aiohttp") is None:
        return "the dry run of a program needs aiohttp in the trainer's Python"
    return ""


@contextlib.contextmanager
def _reading_complete_export(watch: DatasetWatch) -> Iterator[None]:
    try:
        watch.wait_for_export(report=lambda _: None)
    except OperatorError as error:
        raise ChangedDuringReadError(str(error)) from None

    with watch.reading(allows_new_files=True):
        yield


def _describe_run(run: DryRun, study: Study) -> DryRunResult:
    if run.doubt:
        return DryRunResult(state="unknown", reason=run.doubt)

    warnings = list(run.column_warnings)
    if warnings and study.privacy.epsilon is not None:
        warnings = [f"a column does not match the study; see p2pfl-node study show {study.name}"]
    if run.budget_warning:
        warnings.insert(0, run.budget_warning)
    return DryRunResult(state="ready", problem=run.problem, warnings=tuple(warnings))


def _describe_obstacles(obstacles: list[Obstacle], study: Study) -> DryRunResult:
    if isinstance(obstacles[0].error, EmptySetError):  # other sites see the state, but no warning
        return DryRunResult(state="ready", warnings=(str(obstacles[0].error),))

    problem = obstacles[0].problem
    may_depend_on_one_row = problem in ("unknown-class", "unreadable-values")
    if study.privacy.epsilon is not None and may_depend_on_one_row:
        reason = f"some rows are invalid, and private training skips only a few; see p2pfl-node study show {study.name}"
        return DryRunResult(state="unknown", reason=reason)
    reason = "; ".join(str(obstacle.error) for obstacle in obstacles)
    return _failure(reason, problem)
