"""The dry run of an approved study, in the running trainer. It writes only temporary files."""

import importlib.util
import logging
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, ClassVar

from msgspec.structs import replace

from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.site_differences import looks_like_date
from appliance.common.data_problems import DataError, ReadinessProblem
from appliance.common.errors import ApplianceError, OperatorError, PrivacyError
from appliance.config.config import Config, load
from appliance.consent.privacy_limit import find_budget_conflict
from appliance.jobs.child_process import child_worker
from appliance.jobs.job import Caller, Code, Job, SilentCaller
from appliance.protocol.bundle import Bundle
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.study import Study
from appliance.readiness.dry_run import dry_run_training
from appliance.readiness.report import DryRun
from appliance.site.client import SOCKET, Site
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.base_model import Producer
from appliance.tables.errors import SmallCohortError, UnlistedValueError
from appliance.task_types.registry import task_type
from appliance.trainer.datasets.builtin import find_data
from appliance.trainer.loading.bundle_folder import code_folder, fetch_bundle
from appliance.trainer.loading.task_code import find_mismatches
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.process.analysis_loader import load_rows
from appliance.trainer.process.analysis_session import AnalysisSession
from appliance.trainer.process.dataset_watch import ChangedDuringReadError, DatasetWatch
from appliance.trainer.programs.environment import find_task_dataset, task_environment
from appliance.trainer.programs.links import find_missing_targets
from appliance.trainer.programs.missing_packages import find_missing_packages
from appliance.trainer.programs.site_settings import SiteSettings
from appliance.trainer.tabular.cohort_values import IdentifierError, RareSelection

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


def check_readiness(order: DryRunOrder, file: Path, config: Config, trainer_dir: Path) -> DryRunResult:
    """Try a study. ``config`` has the datasets that the trainer has loaded, which may be older than ``file``."""
    result = _check_in_dataset_process(_ReadinessJob(order=order, config=config, trainer_dir=trainer_dir))

    name = order.study.task.data
    if _needs_reload(name, file, config):
        text = _NOT_LOADED.format(name=name)
        if result.state == "failed":
            result = replace(result, reason=text)
        else:
            result = replace(result, warnings=(text, *result.warnings))
    return result


def _check_in_dataset_process(job: _ReadinessJob) -> DryRunResult:
    """Run the checks, in a worker if the task needs its dataset's interpreter or variables."""
    data = find_task_dataset(job.order.study, job.config.data)
    if data is None or not data.needs_own_process:
        return _check(job.order, job.config, job.trainer_dir)

    os.environ["TMPDIR"] = tempfile.gettempdir()  # the supervisor removes it, also if the worker is killed
    try:
        with child_worker("", data=data) as worker:
            return worker.execute(job, SilentCaller(), output=None, print_line=_print_error)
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
    try:
        if study.task.bundle:
            with Site(config.state / SOCKET) as site:
                bundle = fetch_bundle(site, study.task)
        result = _check_requirements(study, bundle, config)
        if result.state == "failed" or not order.loads_data:
            return result
        watch.wait_for_export(report=lambda _: None)
    except OperatorError as error:  # it passes, so the other sites need not know
        return _failure(error, problem=None)

    try:
        with watch.reading(allows_new_files=True), task_environment(study, config.data):
            return _run(order, bundle, config, trainer_dir)
    except ApplianceError as error:
        return _describe_error(error, study)


def _check_requirements(study: Study, bundle: Bundle | None, config: Config) -> DryRunResult:
    """Run the checks that read no row and run no code of the study. The result is ``failed`` or ``partial``."""
    try:
        data = find_data(study, config.data)
        if task_type(study.task).source is not None:  # a user's code may have another use for a path
            for path in data.paths:
                path.stat()
    except OperatorError as error:
        return _failure(error, "missing-dataset")
    except OSError as error:
        return _failure(f"the trainer can't read {error.filename}: {error.strerror}", "missing-dataset")

    if study.task.code_digest:
        if problems := find_missing_targets(data.links or {}):
            return _failure("; ".join(problems), "missing-dataset")

    if conflict := find_budget_conflict(study, config.data):
        return _failure(conflict, "privacy-budget")

    missing = find_mismatches(study.task, config.studies.code)
    warnings: tuple[str, ...] = ()
    if bundle is not None:
        python = ""  # a task is checked in its own interpreter
        if task_type(study.task).runs_program:
            python = SiteSettings(data=data, machine=config.trainer).python
        packages = find_missing_packages(python, study.task, bundle, data)
        missing += [f"it lacks {text}" for text in packages.errors]
        warnings = tuple(f"missing here: {text}" for text in packages.warnings)
    if missing:
        return _failure("; ".join(missing), "missing-software")
    if warnings:  # the study may never import that file, so only a full run can tell
        return DryRunResult(state="partial", reason=_BUSY, problem="missing-software", warnings=warnings)
    return DryRunResult(state="partial", reason=_BUSY)


def _run(order: DryRunOrder, bundle: Bundle | None, config: Config, trainer_dir: Path) -> DryRunResult:
    study = order.study
    if bundle is not None and task_type(study.task).runs_program:
        return _run_program(study, bundle, config)

    with code_folder(bundle, study.task, config.studies.code) as folder:
        config = replace(config, studies=replace(config.studies, code=folder))
        if not study.kind.has_model:
            return _run_analysis(order, config)

        origins = {start: [config.node] if has_trained else [] for start, has_trained in order.origins.items()}
        producer = Producer(study=study, origins=origins)
        run = dry_run_training(config, study, base=None, producer=producer, state=trainer_dir)

    if order.task not in ("", run.model.task):
        return _failure(f"the study uses the task {order.task}, but this site has {run.model.task}", "other")
    return _describe_run(run, study)


def _run_program(study: Study, bundle: Bundle, config: Config) -> DryRunResult:
    if study.privacy.epsilon is not None:
        return DryRunResult(
            state="unknown", reason="its program accounts for its own privacy loss, so it has no dry run"
        )
    if importlib.util.find_spec("aiohttp") is None:
        return DryRunResult(state="unknown", reason="the dry run of a program needs aiohttp in the trainer's Python")
    from appliance.readiness.program import dry_run_program  # noqa: PLC0415 - needs the node's libraries

    return _describe_run(dry_run_program(config, study, bundle, base=None), study)


def _run_analysis(order: DryRunOrder, config: Config) -> DryRunResult:
    """Compute the first contribution. Later steps depend on the totals, and might fail with one site's rows alone."""
    study = order.study
    code_dir = config.studies.code
    with (
        tempfile.TemporaryDirectory() as directory,
        task_errors(f"the analysis {study.task.name} fails with this site's data", code_dir),
    ):
        session = AnalysisSession(study, config.data, Path(directory), code_dir, config.node)
        work = WorkOrder(kind=INITIAL_MODEL, round=0, base=None, study=study, task=order.task)
        session.execute(work, fetch=bytes)

    if task_type(study.task).declares_totals:
        return _check_conditions(study, config)
    return DryRunResult(state="ready")


def _check_conditions(study: Study, config: Config) -> DryRunResult:
    """Check the bounds and the cohort of a built-in analysis, which itself does so only after its first sum."""
    options = parse_options(study.task.options)
    bounds = [(column, bound) for column, bound in options.bounds() if column in options.declared_numbers]
    if not bounds and not options.where:
        return DryRunResult(state="ready")

    rows = load_rows(study.task, config.data[study.task.data])
    for column, bound in bounds:
        holds_dates = rows.holds_dates(column)
        if isinstance(bound, str):
            if not holds_dates:
                reason = f"it compares {column} with the date {bound}, so it fails unless another site has dates in it"
                return DryRunResult(state="unknown", reason=reason)
        elif holds_dates and looks_like_date(bound):
            reason = f'{column} holds dates; instead of {bound}, the study needs a date such as "2021-01-01"'
            return _failure(reason, "other")

    # The site takes part. The other sites learn of a rare value, but nothing about the size of its cohort.
    has_rare_value = any(isinstance(text, RareSelection) for text in rows.cohort_warnings)
    problem: ReadinessProblem | None = "merged-categories" if has_rare_value else None
    return DryRunResult(state="ready", problem=problem, warnings=tuple(map(str, rows.cohort_warnings)))


def _describe_run(run: DryRun, study: Study) -> DryRunResult:
    if run.exclusion:
        return _failure(run.exclusion, "privacy-budget" if run.budget_warning else "other")

    warnings = list(run.column_warnings)
    if warnings and study.privacy.epsilon is not None:
        warnings = [f"a column does not match the study; see p2pfl-node study show {study.name}"]
    if run.budget_warning:
        warnings.insert(0, run.budget_warning)
    return DryRunResult(state="ready", problem=run.problem, warnings=tuple(warnings))


def _describe_error(error: ApplianceError, study: Study) -> DryRunResult:
    problem = _find_kind(error)
    may_depend_on_one_row = problem in ("unknown-class", "unreadable-values")
    if study.privacy.epsilon is not None and may_depend_on_one_row:
        reason = (
            "some rows are invalid, and private training skips only a few; p2pfl-node check --study FILE names them"
        )
        return DryRunResult(state="unknown", reason=reason)
    return _failure(error, problem)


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
    # A program runs in another process, so only the text of its exception is known.
    return isinstance(error.__context__, ModuleNotFoundError) or "ModuleNotFoundError" in str(error)
