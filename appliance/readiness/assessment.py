"""The one function that says whether a site can run a study. It writes only temporary files, and spends no budget.

It may run in a site's own Python (``P2PFL_PYTHON``), so it imports only the libraries that the trainer needs.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from appliance.common.data_problems import DataError, ReadinessProblem
from appliance.common.errors import ApplianceError, MissingPackageError, OperatorError, PrivacyError
from appliance.config.config import Config
from appliance.consent.privacy_limit import find_budget_conflict
from appliance.protocol.study import Study
from appliance.readiness.analysis import dry_run_analysis
from appliance.readiness.participation import ExclusionError
from appliance.readiness.report import DryRun
from appliance.readiness.request import Depth, ReadinessRequest
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.tables.errors import SmallCohortError, UnlistedValueError
from appliance.task_types.registry import task_type
from appliance.trainer.datasets.builtin import find_data
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer.loading.task_code import find_requirement_errors
from appliance.trainer.process.dataset_watch import ChangedDuringReadError
from appliance.trainer.programs.environment import task_environment
from appliance.trainer.programs.links import find_missing_targets
from appliance.trainer.programs.missing_packages import find_missing_packages
from appliance.trainer.programs.package_versions import add_remedy, describe_differences
from appliance.trainer.programs.probe import listing_packages
from appliance.trainer.tabular.cohort_values import IdentifierError
from appliance.trainer_jobs.site_python import study_python


class Obstacle(NamedTuple):
    """Why a site can't run a study. Other sites may know ``problem``, which is None if the obstacle is temporary."""

    error: OperatorError
    problem: ReadinessProblem | None


@dataclass(slots=True)
class Assessment:
    """The site can run the study if there is a ``run``, and no obstacle.

    Attributes:
        doubtful_packages: missing packages that only files import which the study may never run.
        other_versions: a notice for each package whose version here is not the one that the study records.
        run: None if the data was not loaded, or the task has failed.
    """

    obstacles: list[Obstacle]
    doubtful_packages: list[str] = field(default_factory=list)
    other_versions: list[str] = field(default_factory=list)
    run: DryRun | None = None


def assess_readiness(
    request: ReadinessRequest, depth: Depth, reading: Callable[[], AbstractContextManager[None]] = nullcontext
) -> Assessment:
    """Compare a study with a site. Beyond ``Depth.TABLE``, the caller needs the site's consent to the study's code.

    The data is read within ``reading``. Raises ImportError if the trainer's libraries are not installed.
    """
    study = request.study
    assessment = _check_settings(request)
    if assessment.obstacles or not _loads_data(study, depth):
        return assessment

    try:
        with reading(), task_environment(study, request.config.data):
            run = _run(request, depth)
    except ApplianceError as error:
        advised = add_remedy(error, study) if isinstance(error, OperatorError) else OperatorError(error)
        assessment.obstacles.append(Obstacle(advised, _find_kind(error)))
        return assessment

    assessment.run = run
    if run.exclusion:
        problem: ReadinessProblem = "privacy-budget" if run.budget_warning else "other"
        assessment.obstacles.append(Obstacle(ExclusionError(run.exclusion), problem))
    return assessment


def _loads_data(study: Study, depth: Depth) -> bool:
    if depth is Depth.TABLE:
        return study.task.is_built_in and task_type(study.task).source == "table"
    return depth is not Depth.SETTINGS


def _check_settings(request: ReadinessRequest) -> Assessment:
    study = request.study
    config = request.config
    obstacles = [Obstacle(OperatorError(text), "missing-dataset") for text in _find_missing_data(study, config)]
    if conflict := find_budget_conflict(study, config.data):
        obstacles.append(Obstacle(PrivacyError(conflict), "privacy-budget"))

    with listing_packages(request.libraries):
        for error in find_requirement_errors(study.task, site_code_directory(config, study.task)):
            obstacles.append(Obstacle(add_remedy(error, study), "missing-software"))
    is_recorded = bool(study.task.requirements) and not task_type(study.task).is_started_by_site
    if request.bundle is None and not is_recorded:
        return Assessment(obstacles)

    python = ""  # a task is checked in its own interpreter
    if task_type(study.task).runs_program:
        python = study_python(config, study)
    data = config.data.get(study.task.data)
    packages = find_missing_packages(python, study.task, request.bundle, data, request.libraries)
    if packages.errors:
        obstacles.append(Obstacle(add_remedy(packages.to_error(study.task), study), "missing-software"))

    doubtful = list(packages.warnings)
    if doubtful and study.task.requirements and not packages.errors:  # the error has the remedy
        doubtful[-1] = str(add_remedy(MissingPackageError(doubtful[-1]), study))
    other_versions = describe_differences(study.task, packages.versions)
    return Assessment(obstacles, doubtful_packages=doubtful, other_versions=other_versions)


def _find_missing_data(study: Study, config: Config) -> Iterator[str]:
    try:
        data = find_data(study, config.data)
    except OperatorError as error:
        yield str(error)
        return

    if task_type(study.task).source is not None:  # a user's code may have another use for a path
        for path in data.paths:
            try:
                path.stat()
            except OSError as error:
                yield f"{path} can't be read ({error.strerror})"
    if study.task.code_digest:
        yield from find_missing_targets(data.links or {})


def _run(request: ReadinessRequest, depth: Depth) -> DryRun:
    study = request.study
    config = request.config
    if request.bundle is not None and task_type(study.task).runs_program:
        from appliance.readiness.program import dry_run_program  # noqa: PLC0415 - needs the node's libraries

        return dry_run_program(config, study, request.bundle, request.base, is_command=depth is Depth.REPORT)

    with code_folder(request.bundle, study.task, site_code_directory(config, study.task)) as folder:
        studies = replace(config.studies, code=folder)
        request = replace(request, config=replace(config, studies=studies))
        if not study.kind.has_model:
            return dry_run_analysis(request, depth)

        from appliance.readiness.training import dry_run_training  # noqa: PLC0415 - imports PyTorch (slow)

        return dry_run_training(request, depth)


def _find_kind(error: ApplianceError) -> ReadinessProblem | None:
    match error:
        case ChangedDuringReadError():
            return None
        case DataError():
            return error.problem
        case SmallCohortError():
            return "small-cohort"
        case IdentifierError():
            return "identifier-cohort"
        case UnlistedValueError():
            return "unlisted-values"
        case PrivacyError():
            return "privacy-budget"
    return "missing-software" if _lacks_module(error) else "other"


def _lacks_module(error: ApplianceError) -> bool:
    return isinstance(error, MissingPackageError) or isinstance(error.__context__, ModuleNotFoundError)
