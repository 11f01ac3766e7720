"""Tries a bundle's script or Flower app for one round."""

import contextlib
import math
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from appliance.aggregation.model_description import has_same_parameters
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata, with_metadata
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.common.sizes import format_size
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.config.config import Config
from appliance.consent.privacy_limit import find_budget
from appliance.federation.rounds.participation import is_unaccounted
from appliance.federation.runtime.work_results import local_counts
from appliance.federation.secagg.encoding import incompressible_bytes
from appliance.protocol.bundle import Bundle
from appliance.protocol.metric_noise import SIZES_FRACTION
from appliance.protocol.metrics import LOSS, MetricSpec, find_reported_metric
from appliance.protocol.model_metadata import FINAL_EVALUATION, TRAINING_ROUND, Metrics
from appliance.protocol.study import Study
from appliance.readiness.initial_tensors import report_initial_tensors
from appliance.readiness.participation import find_exclusion
from appliance.readiness.remaining_budget import find_budget_shortage
from appliance.readiness.report import DryRun, report_rows
from appliance.readiness.restart_trial import try_restart
from appliance.readiness.run_warnings import slow_round_warning, unaccounted_warning
from appliance.simulation.log import SimulatedLog
from appliance.simulation.program_site import ProgramSite
from appliance.simulation.site import SiteSetup, Submission, create_initial_model, train_until_stepped
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.system.log_levels import errors_only
from appliance.system.terminal import is_interactive, lending_terminal
from appliance.task_types.registry import task_type
from appliance.trainer.datasets.builtin import find_data
from appliance.trainer.privacy.accounting import full_budget_sigma
from appliance.trainer.programs import program
from appliance.trainer.units.listing import MIN_UNITS, list_units
from appliance.trainer_jobs.site_python import trainer_python

_OWN_WEIGHTS = "this trial had no access to the study's initial model, and used the code's own weights instead"
_UNCHANGED_WARNING = (
    "training changed no weight. Check that the optimizer steps the model that the code submits, and that its "
    "learning rate is not 0, as it may be at the start of a warm-up."
)


def dry_run_program(
    config: Config, study: Study, bundle: Bundle, base: BaseModel | None, *, is_command: bool = True
) -> DryRun:
    """Train a bundle's program for one round if this site trains, and then evaluate. Raises OperatorError.

    Args:
        is_command: false in the trainer, whose log also has the output of real rounds, and which omits the restart.
    """
    setup = _set_up_site(config, study)
    is_script = task_type(study.task).runner_module is None  # a ClientApp has a new process for each message
    label = "" if is_command else f"{config.node}, dry run"
    unit_lines = _check_units(config, study) if study.is_private_script else []
    uses_terminal = is_command and is_interactive()

    with (
        lending_terminal() if uses_terminal else contextlib.nullcontext(),
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as folder,
        ProgramSite(study, bundle, setup, Path(folder), label=label, uses_terminal=uses_terminal).serving() as site,
        _logging_only_on_failure(site.settings.node_config_warnings(study.task)),
    ):
        initial, model = create_initial_model(site, study, base)
        log = SimulatedLog(study, initial, model, [config.node])
        update = None
        before = None
        slow_warning = ""
        restart = ""
        if study.trains_at(config.node) and not study.is_evaluation_only:
            train_order = log.work_order(config.node, TRAINING_ROUND, initial.digest)
            began_at = system_clock()
            update = train_until_stepped(site, train_order, model)
            slow_warning = slow_round_warning(study.rounds, system_clock() - began_at, site.without_advance_s)
            before = update.local_metrics or local_counts(train_order, update.result).metrics()

        weights = model
        if update is not None:  # like a global model, it needs the description, which names the tied tensors
            weights = b"".join(with_metadata(update.weights, read_metadata(model)))
        order = log.work_order(config.node, FINAL_EVALUATION, compute_digest(weights))
        evaluation = site.execute(order, weights)
        if site.evaluation_failure:
            raise OperatorError(site.evaluation_failure)
        metrics = evaluation.local_metrics or local_counts(order, evaluation.result).metrics()

        if is_command and is_script and update is not None:
            restart = try_restart(site, train_order, model, update.weights)

    samples = evaluation.result.samples if update is None else update.result.samples
    exclusion = find_exclusion(study, config.node, samples)

    size = format_size(len(model))
    lines = report_rows("python", [escape_unprintable(site.settings.python)])
    lines += unit_lines
    lines += report_rows("device", textwrap.wrap(escape_unprintable(site.device), 66))
    lines += report_rows("model", [f"{size} per update"])
    noun = "units, by the noisy count" if study.is_private_script else "samples"
    metric = _choose_metric(study, evaluation.metric_names)
    lines += report_rows("one round", _describe_round(update, before, metrics, metric, noun=noun))
    lines += report_rows("restart", textwrap.wrap(restart, 66))
    lines += _report_weights(study, model, update, base)

    if slow_warning:
        lines.append(format_warning(slow_warning))

    lines += _report_privacy(config, study, update)

    warnings = site.settings.node_config_warnings(study.task)
    lines += map(format_warning, warnings)
    lines += [format_warning(f"{text}.") for text in evaluation.notices.values()]
    return DryRun(
        report="\n".join(lines),
        column_warnings=warnings,
        model=initial,
        exact_bytes=incompressible_bytes(model),
        exclusion=exclusion,
    )


def _check_units(config: Config, study: Study) -> list[str]:
    """Return the report's lines on a private script's units. Raises OperatorError if they are too few."""
    units = list_units(find_data(study, config.data), study.task.data)
    training = len(units.training.units)
    count_sigma = full_budget_sigma(study) / math.sqrt(SIZES_FRACTION)
    minimum = max(MIN_UNITS, math.ceil(count_sigma))
    if training < minimum:
        raise OperatorError(
            f"this site has {training} training units, one for each {units.unit}, and at this epsilon, fewer than "
            f"{minimum} add only noise",
            remedy="check the dataset's path, id and privacy_unit in node.toml, or leave this site out of the study",
        )

    counts = f"{training:,} for training and {len(units.validation.units):,} for validation, one for each {units.unit}"
    return report_rows("units", textwrap.wrap(counts, 66))


def _set_up_site(config: Config, study: Study) -> SiteSetup:
    machine = config.trainer
    if python := machine.python or trainer_python(config):
        machine = replace(machine, python=Path(python))
    code_dir = site_code_directory(config, study.task)
    return SiteSetup(name=config.node, datasets=config.data, machine=machine, code_dir=code_dir)


def _report_weights(study: Study, model: bytes, update: Submission | None, base: BaseModel | None) -> list[str]:
    lines = []
    if study.initial is not None and base is None:
        lines += report_rows("initial", textwrap.wrap(_OWN_WEIGHTS, 66))
    elif not task_type(study.task).has_server_app:
        trained = None if update is None else update.weights
        lines += report_initial_tensors(model, trained, base)
    if update is not None and has_same_parameters(model, update.weights):
        lines += _report_unchanged_weights(model)
    return lines


def _report_unchanged_weights(model: bytes) -> list[str]:
    """Warn, unless the script uses ``federate``, which has failed already if it can tell that no step was taken."""
    if ScriptMetadata.decode(read_metadata(model)).format:
        return report_rows("weights", ["unchanged by this round, as at a learning rate of 0"])
    return [format_warning(_UNCHANGED_WARNING)]


def _report_privacy(config: Config, study: Study, update: Submission | None) -> list[str]:
    lines = []
    if study.is_private_script:
        lines += report_rows("privacy", ["DP-SGD, on a temporary ledger"])
        has_budget = find_budget(study.task.data, config.data) is not None
        if has_budget and (shortage := find_budget_shortage(study, config)):
            lines.append(format_warning(f"{shortage}."))

    budget = study.privacy.epsilon
    if update is not None and budget is not None:
        if is_unaccounted(update.result.epsilon, budget, has_trained=True):
            warning = unaccounted_warning(update.result.epsilon, budget)
            lines.append(format_warning(warning))
    return lines


def _choose_metric(study: Study, names: Sequence[str]) -> MetricSpec:
    """Return the loss, or the study's own metric if the program reports no loss."""
    if not names or LOSS.name in names:
        return LOSS
    return find_reported_metric(study.rounds.monitored_metric, names) or LOSS


def _describe_round(
    update: Submission | None, before: Metrics | None, after: Metrics | None, metric: MetricSpec, *, noun: str
) -> list[str]:
    """Return the report's lines on a round. ``update`` is None if this site only evaluates."""
    parts = []
    if update is not None:
        parts.append(f"trained on {update.result.samples} {noun}")

    def format_value(metrics: Metrics) -> str:
        value = metric.get_value(metrics)
        return "undefined" if value is None else f"{value:.4g}"

    name = f"validation {metric.name}"
    if after is None:
        parts.append("no metrics")
    elif update is None:
        parts.append(f"{name} {format_value(after)} on {after.samples} samples")
    elif before is None:
        parts.append(f"{name} {format_value(after)} after; the training pass has no metrics")
    else:
        parts.append(f"{name} {format_value(before)} before, {format_value(after)} after")
    return textwrap.wrap("; ".join(parts), 66)


@contextlib.contextmanager
def _logging_only_on_failure(warnings: list[str]) -> Iterator[None]:
    """Keep a program's start from logging the report's warnings. A failure has no report, and they may explain it."""
    try:
        with errors_only(program.log):
            yield
    except OperatorError:
        for warning in warnings:
            program.log.warning("%s", format_warning(warning))
        raise
