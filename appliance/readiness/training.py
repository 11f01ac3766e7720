"""Tries a training or an evaluation on copies of the trainer's records."""

import tempfile
import textwrap
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.column_counts import empty_column_report
from appliance.common.errors import OperatorError, StateError
from appliance.common.wrapping import format_warning
from appliance.federation.secagg.encoding import estimate_histogram_bytes, incompressible_bytes
from appliance.protocol.metric_noise import min_validation_rows
from appliance.protocol.study import Study
from appliance.readiness.participation import budget_warning, find_exclusion
from appliance.readiness.report import DryRun, report_rows
from appliance.readiness.request import Depth, ReadinessRequest
from appliance.readiness.run_warnings import describe_removed
from appliance.simulation.site import SiteSetup, create_initial_model
from appliance.simulation.task_site import TaskSite
from appliance.site.work_orders import origins_at
from appliance.system.log_levels import errors_only
from appliance.tables.report_lines import WarningLine
from appliance.task_types.registry import task_type
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.evaluation.shared_samples import describe_validation
from appliance.trainer.loading import task_loader
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.ledger import PrivacyAccount, copy_ledgers
from appliance.trainer.privacy.noisy_sizes import PersonBounds, min_training_persons
from appliance.trainer.privacy.study_setup import count_person_rows, open_account
from appliance.trainer.process import study_session
from appliance.trainer.process.study_session import load_site_task
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer
from appliance.trainer_jobs.row_counts import no_metrics_warning, noisy_metrics_warning, rounding_report


def dry_run_training(request: ReadinessRequest, depth: Depth) -> DryRun:
    """Load the data as the trainer does and, beyond ``Depth.TABLE``, try a model on it. Raises ApplianceError."""
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as directory,
        task_errors(f"the task {request.study.task.name} fails with this site's data", request.config.studies.code),
    ):
        try:
            _copy_records(request, Path(directory))
            if depth is Depth.TABLE:
                return _load_data(request, Path(directory))
            return _try_model(request, Path(directory))
        except StateError as error:  # the operator must find the ledger, not its copy
            original_error = error.with_original_paths(f"{request.trainer_dir}/privacy", f"{directory}/privacy")
            raise OperatorError(str(original_error)) from None


def _copy_records(request: ReadinessRequest, directory: Path) -> None:
    if request.study.privacy.epsilon is not None:
        copy_ledgers(request.trainer_dir / "privacy", directory / "privacy")

    origins = request.start.origins
    parent = None
    if request.base is not None and request.base.producer is not None:
        origins = origins_at(request.config.node, request.base.producer.origins)
        parent = request.base.producer.study

    history = SampleHistory(directory, request.study)
    if origins:
        history.copy_records(request.trainer_dir, origins, parent)
    history.copy_start(request.trainer_dir, request.start.id)


def _load_data(request: ReadinessRequest, directory: Path) -> DryRun:
    study = request.study
    config = request.config
    history = SampleHistory(directory, study)
    task, samples = load_site_task(
        study, config.data, directory, config.studies.code, node=config.node, strict=True, history=history
    )

    account = open_account(directory / "privacy", data=study.task.data, datasets=config.data, study=study, task=task)
    if account is not None:
        samples = account.plan.rows
    return _collect_findings(request, task, samples, account)


def _collect_findings(request: ReadinessRequest, task: Task, samples: int, account: PrivacyAccount | None) -> DryRun:
    site = request.config.node
    mismatches = [note for note in task.notes if isinstance(note, WarningLine) and note.mismatch]
    return DryRun(
        exclusion=find_exclusion(request.study, site, samples, account),
        budget_warning=budget_warning(request.study, site, account),
        column_warnings=[note.mismatch for note in mismatches],
        problem=next((note.problem for note in mismatches if note.problem), None),
    )


def _try_model(request: ReadinessRequest, directory: Path) -> DryRun:
    study = request.study
    config = request.config
    base = request.base
    setup = SiteSetup(name=config.node, datasets=config.data, machine=config.trainer, code_dir=config.studies.code)
    with errors_only(task_loader.log), errors_only(study_session.log):  # the report has their warnings
        site = TaskSite(study, setup, directory, producer=None)
    metadata, model = create_initial_model(site, study, base)
    if base is None and study.initial is not None:  # a new model stands in for a trained one
        metadata = replace(metadata, columns=0)

    if request.start.task not in ("", metadata.task):
        raise OperatorError(f"the study uses the task {request.start.task}, but this site has {metadata.task}")

    trainer = site.trainer
    report = trainer.dry_run(model)
    if trainer.account is not None and metadata.columns:
        empty = empty_column_report(study, metadata.columns, has_counts=metadata.has_column_counts is True)
        trainer.column_report(empty)  # it spends privacy budget before the first training round

    findings = _collect_findings(request, trainer.task, trainer.samples, trainer.account)
    lines = [report, *_describe_rows(study, site)]
    if findings.budget_warning:
        lines.append(format_warning(findings.budget_warning))
    return replace(
        findings,
        report="\n".join(line for line in lines if line),
        model=metadata,
        exact_bytes=incompressible_bytes(model),
        histogram_bytes=estimate_histogram_bytes(study, model),
    )


def _describe_rows(study: Study, site: TaskSite) -> list[str]:
    trainer = site.trainer
    lines = []
    if task_type(study.task).has_feature_columns:
        lines += report_rows("columns", trainer.task.notes)
    else:
        warnings = [note for note in trainer.task.notes if isinstance(note, WarningLine)]
        lines += report_rows("", warnings)
    training_rows = count_samples(trainer.task.training)
    validation_rows = len(trainer.task.held_out)
    lines += report_rows("rounding", rounding_report(study.privacy, training_rows, validation_rows))
    if trainer.account is None:
        lines.append(no_metrics_warning(study, validation_rows) or _few_persons_warning(trainer))
    else:
        lines += _describe_unit(study, trainer.task, trainer.account.plan)
    if site.history.rows:
        descriptions = site.history.describe_rows(trainer.task)
        lines += report_rows("evaluation", [line for text in descriptions for line in textwrap.wrap(text, 66)])
    elif site.history.removed_samples:
        lines += report_rows("initial", [describe_removed(site.history.removed_samples)])
    return lines


def _describe_unit(study: Study, task: Task, plan: PrivacyPlan) -> list[str]:
    """Return the report's lines on what the privacy budget protects, and on the metrics that it leaves."""
    if plan.unit != "person":
        unit = "each row, not each person"
        return [*report_rows("protects", [unit]), noisy_metrics_warning(study, len(task.held_out))]

    counts = count_person_rows(task)
    texts = [f"each person: {len(counts.training)} train, {len(counts.validation)} validate"]
    if beyond := int(np.sum(counts.training > plan.max_rows)):
        texts.append(f"persons above the row limit of {plan.max_rows}, who may get less weight: {beyond}")
    lines = report_rows("protects", texts)

    bounds = PersonBounds(max_rows=plan.max_rows, has_single_events=plan.has_single_events)
    needed = min_training_persons(study, counts, bounds)
    if len(counts.training) < needed:
        warning = (
            f"with fewer than about {needed} training persons, this site adds much noise, so the model may be poor and "
            "its risks too high. Add persons, or raise privacy.epsilon."
        )
        lines.append(format_warning(warning))

    _, cases = counts.sizes(plan.max_rows)
    needed = min_validation_rows(study)
    if cases < needed:
        warning = (
            f"this site will probably share no metrics: the noise of privacy.epsilon needs about {needed} validation "
            f"persons with {plan.max_rows} rows each, or more with fewer. Add persons, or raise privacy.epsilon."
        )
        lines.append(format_warning(warning))
    return lines


def _few_persons_warning(trainer: Trainer) -> str:
    """Return a warning if the site has enough validation rows for metrics, but not enough persons."""
    if len(trainer.evaluation.indices):
        return ""
    return format_warning(
        f"this site will share no metrics: its {describe_validation(trainer.task, 'validation rows')} describe too few "
        "persons. Add persons, or raise task.options.held_out."
    )
