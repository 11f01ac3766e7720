"""``p2pfl-node model predict``: batch prediction for a table or a directory of images."""

import math
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from appliance.cli.shared.model_options import VERSION, check_overwrite, model_api, study_option, trainer_dir
from appliance.cli.shared.options import config_option
from appliance.cli.shared.progress import show_progress
from appliance.cli.shared.row_counts import wrap_warning
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config, load
from appliance.protocol.settings import IMAGE_TASK
from appliance.sdk.model_versions import describe_version
from appliance.sdk.views.models import LineageEntry
from appliance.tables.read_mode import read_mode
from appliance.tables.report_lines import WarningLine, warning_line

if TYPE_CHECKING:  # imports PyTorch (slow)
    from appliance.trainer.personalization.ensemble import PersonalizedModel

_MIN_COVERAGE, _MAX_COVERAGE = 0.75, 0.85


@click.command(short_help="Predict the rows of a table, or a directory of images.")
@config_option
@click.argument("version", type=VERSION)
@click.argument("table", metavar="TABLE|DIR", type=click.Path(path_type=Path))
@click.option(
    "--out", type=click.Path(path_type=Path), required=True, help="Output: .csv, .tsv, .csv.gz, .parquet or .xlsx."
)
@click.option(
    "--threshold",
    type=click.FloatRange(0, 1),
    metavar="P",
    help="With two classes: predict the last one if its probability is at least P.  [default: the likelier class]",
)
@click.option("--common", is_flag=True, help="Use the global model only, without personalization.")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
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
) -> None:
    """Write the rows of TABLE with the predictions of model VERSION (a number, best or latest).

    TABLE is read like a training table. For classification, each row gets the predicted class and the class
    probabilities. For regression, it gets the predicted value and an 80 % prediction interval. If there are two
    classes and TABLE has labels, sensitivity and specificity are printed, without the rows that trained the model.

    For a study of images, each image below DIR gets a row. If DIR has class directories, the accuracy is printed.
    """
    if threshold is not None and math.isnan(threshold):
        raise click.BadParameter("nan is not a probability.", param_hint="--threshold")
    check_overwrite(out, force=force)
    lines: list[str] = []
    with show_progress("loading PyTorch") as progress:
        from appliance.tables.table_writer import check_target  # noqa: PLC0415 - needs PyArrow
        from appliance.trainer.sample_history import SampleHistory  # noqa: PLC0415 - imports PyTorch (slow)
        from appliance.trainer.tabular.calibration import recalibrate  # noqa: PLC0415 - imports PyTorch (slow)
        from appliance.trainer.tabular.predict import predict as predict_table  # noqa: PLC0415 - imports PyTorch (slow)

        check_target(table, out)
        config = load(file)
        api = model_api(config, study)
        entry = api.lineage_entry(version, study)
        progress.update(f"reading {describe_version(version, entry)}", 1, 3)
        details = api.study(entry.study, archived=True)
        settings = details.study
        task = settings.task
        if task.name not in {"tabular", IMAGE_TASK}:
            raise OperatorError(
                f"the study {entry.study} does not use tabular data or the built-in task for images; export its model "
                "instead"
            )
        personalized, model_description = (
            _load_personalized_model(config, entry) if "classes" in task.options and not common else (None, "")
        )
        is_calibrated = settings.has_trees or (task.options.get("calibrate") and settings.privacy.epsilon is None)
        if "classes" not in task.options and not is_calibrated:
            text = "the interval may be far from 80 %: its calibration needs task.options.calibrate, and no epsilon"
            lines.append(warning_line(text))
        elif (coverage := entry.metrics.own.get("share in range") if entry.metrics else None) is not None and (
            coverage > _MAX_COVERAGE or (settings.has_trees and coverage < _MIN_COVERAGE)  # a network's is widened
        ):
            lines.append(warning_line(f"the interval covers {100 * coverage:.0f} % of the validation rows, not 80 %"))
        content = recalibrate(api.model(entry), entry.metrics)
        progress.update(f"predicting the rows of {table.name}", 2, 3)
        if task.name == IMAGE_TASK:
            from appliance.trainer.images.predict import predict_images  # noqa: PLC0415 - imports PyTorch (slow)

            write = partial(predict_images, settings, code_dir=config.studies.code)
        else:
            write = partial(predict_table, task.options, mode=read_mode(settings, strict=True))
        data = config.data.get(task.data)
        history = SampleHistory(trainer_dir(config), settings)
        rows, summary = write(
            content,
            table,
            out,
            data,
            personalized=personalized,
            threshold=threshold,
            report=lines.append,
            find_trained=partial(history.find_trained, details.at, table),
        )
    click.echo(f"{out}: {rows} rows{f', by {describe_version(version, entry)}' if isinstance(version, str) else ''}")
    for name, value in summary.items():
        click.echo(f"{value:8.15g} {escape_unprintable(name)}")
    for line in lines:
        click.echo(wrap_warning(line), err=isinstance(line, WarningLine))
    if model_description:
        click.echo(f"predicted by {model_description}")


def _load_personalized_model(config: Config, entry: LineageEntry) -> tuple["PersonalizedModel | None", str]:
    """Return this site's personalized model for a global model, if any, and a description of the model in use."""
    from appliance.trainer.personalization.ensemble import load_personalized  # noqa: PLC0415 - imports PyTorch (slow)

    try:
        return load_personalized(trainer_dir(config), entry.study, entry.digest), "the global and the local model"
    except OperatorError as error:
        return None, f"the global model only: {error}"
