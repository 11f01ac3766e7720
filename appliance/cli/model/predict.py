"""``p2pfl-node model predict``: batch prediction for a table or a directory of images."""

import json
import math
import os
import sys
from pathlib import Path
from typing import Any

import click
from msgspec import UNSET
from msgspec.structs import replace

from appliance.cli.shared.help_layout import Command, Section
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.label_options import LabelOptions, label_options
from appliance.cli.shared.model_options import (
    VERSION,
    check_overwrite,
    choose_study,
    study_option,
    warn_of_restarted_selection,
)
from appliance.cli.shared.options import config_option
from appliance.cli.shared.progress import show_progress
from appliance.common.errors import OperatorError
from appliance.common.frames import FIELDS_SEPARATOR, FIELDS_VARIABLE, FRAME_SEPARATOR
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_lines, escape_unprintable
from appliance.common.wrapping import wrap
from appliance.config.config import load
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.model_versions import describe_version
from appliance.sdk.views.models import LineageEntry
from appliance.site.work_orders import origins_at
from appliance.tables.report_lines import warning_line
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.model.predict_job import Predictions, PredictJob
from appliance.trainer_jobs.row_counts import wrap_warning

_MIN_COVERAGE = 0.75
_MAX_COVERAGE = 0.85


@click.command(
    cls=Command,
    short_help="Predict the rows of a table, or a directory of images.",
    examples={
        "Apply the best model of the study risk to new rows": (
            "p2pfl-node model predict best new.csv --study risk --out scored.csv"
        )
    },
    sections=[
        Section(title="Model", names=["--study", "--threshold", "--common"]),
        Section(title="Output", names=["--out", "--force"]),
        Section(title="Images with a table of labels", names=["--labels", "--column", "--value"]),
    ],
)
@config_option
@click.argument("version", type=VERSION)
@click.argument("table", metavar="TABLE|DIR", type=click.Path(path_type=Path))
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    required=True,
    help="The file to write: .csv, .tsv, .csv.gz, .parquet or .xlsx.",
)
@click.option(
    "--threshold",
    type=click.FloatRange(0, 1),
    metavar="P",
    help="With two classes: predict the last one if its probability is at least P.  "
    "[default: the study's threshold, or else the likelier class]",
)
@click.option("--common", is_flag=True, help="Use the global model only, without personalization.")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@click.option("--frame-in", is_flag=True, hidden=True, help="For Node: read a frame from standard input.")
@click.option("--frame-out", is_flag=True, hidden=True, help="For Node: append the predictions to standard output.")
@label_options
@study_option
def predict(
    file: Path,
    version: Version | str,
    table: Path,
    out: Path,
    study: StudyName | None,
    *,
    threshold: float | None,
    common: bool,
    force: bool,
    frame_in: bool,
    frame_out: bool,
    **label_parameters: Any,
) -> None:
    """Write the rows of TABLE with the predictions of model VERSION (a number, best or latest).

    TABLE is read like a training table. For classification, each row gets the predicted class and the class
    probabilities. For regression, it gets the predicted value and an 80 % prediction interval. If there are two
    classes and TABLE has labels, sensitivity and specificity are printed, without the rows that trained the model.

    For a study of images, each image below DIR gets a row. The accuracy is printed if DIR has class directories, or
    a table of labels in node.toml or --labels.
    """
    if threshold is not None and math.isnan(threshold):
        raise click.BadParameter("nan is not a probability.", param_hint="--threshold")
    from appliance.tables.table_writer import check_target  # noqa: PLC0415 - needs PyArrow

    if not frame_out:
        check_overwrite(out, force=force)
        check_target(table, out)

    config = load(file)
    api = NodeApi(config.state)
    study = choose_study(api, study)
    entry = api.lineage_entry(version, study)
    details = api.study(entry.study, archived=True)
    task = details.study.task
    if not task_type(task).supports_predict or not task.is_built_in:
        raise OperatorError(
            f"the study {entry.study} does not use tabular data or the built-in task for images",
            remedy="export its model instead",
        )

    if (frame_in or frame_out) and task_type(task).source == "images":
        raise OperatorError(
            f"the study {entry.study} predicts images", remedy="pass their directory, and a file as out"
        )

    labels = LabelOptions.parse(label_parameters)
    labelled = None
    if labels.tables:
        if task_type(task).source != "images":
            raise click.UsageError("--labels needs a study of images")
        data = config.data.get(task.data, Data(source="images"))
        [labelled] = labels.apply([replace(data, path=table, held_out=None, held_out_labels=UNSET)])

    warn_of_restarted_selection(version, details.view)
    description = describe_version(version, entry)
    with show_progress(f"reading {description}"):
        model = api.model(entry)

    site = LocalSite(file=file, config=config)
    if site.drops_root and table.is_relative_to("/dev") and table.is_file():
        table = table.resolve()  # the job has another /dev/stdin
    job = PredictJob(
        config=config,
        study=details.study,
        started_at=details.at,
        origins=origins_at(config.node, details.origins),
        entry=entry,
        model=model,
        source=table,
        target=None if frame_out else out,
        threshold=threshold,
        is_personalized=not common,
        labelled=labelled,
        frame=sys.stdin.buffer.read() if frame_in else None,
    )
    result = run_job(job, site)

    by_model = f", by {description}" if isinstance(version, str) else ""
    click.echo(f"{out}: {result.rows} rows{by_model}")
    _print_summary(result, details.study, entry, threshold)
    if FIELDS_VARIABLE in os.environ:
        fields = json.dumps({"personalized": result.is_personalized})
        click.echo(FIELDS_SEPARATOR + fields.encode(), nl=False)
    if frame_out:
        click.echo(FRAME_SEPARATOR + result.frame, nl=False)


def _print_summary(result: Predictions, study: Study, entry: LineageEntry, threshold: float | None) -> None:
    for name, value in result.summary.items():
        click.echo(f"{value:8.15g} {escape_unprintable(name)}")
    if threshold is None and study.task.threshold is not None:
        click.echo(f"the study's decision threshold is {study.task.threshold:g}")
    if warning := _interval_warning(study, entry):
        click.echo(wrap_warning(warning_line(warning)), err=True)
    for line in result.lines:
        click.echo(escape_lines(line.text), err=line.is_warning)
    if result.predictor:
        click.echo(wrap(f"predicted by {escape_unprintable(result.predictor)}", indent=2))


def _interval_warning(study: Study, entry: LineageEntry) -> str:
    """Return a warning if a regression's prediction interval may not cover 80 %; otherwise an empty string."""
    options = study.task.options
    is_widened = task_type(study.task).widens_interval
    needs_calibration = is_widened and "classes" not in options
    is_calibrated = bool(options.get("calibrate")) and study.privacy.epsilon is None
    if needs_calibration and not is_calibrated:
        return "the interval may be far from 80 %: its calibration needs task.options.calibrate, and no epsilon"

    coverage = entry.metrics.own.get("share in range") if entry.metrics else None
    if coverage is None:
        return ""

    is_too_wide = coverage > _MAX_COVERAGE
    is_too_narrow = coverage < _MIN_COVERAGE and not is_widened
    if is_too_wide or is_too_narrow:
        return f"the interval covers {100 * coverage:.0f} % of the validation rows, not 80 %"
    return ""
