"""``p2pfl-node model predict``: batch prediction for a table."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from appliance.cli.model_options import VERSION, check_overwrite, study_option, trainer_dir
from appliance.cli.options import config_option
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config, load
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry

if TYPE_CHECKING:  # imports PyTorch (slow)
    from appliance.trainer.personalization.ensemble import PersonalizedModel


@click.command()
@config_option
@click.argument("version", type=VERSION)
@click.argument("table", type=click.Path(path_type=Path))
@click.option("--out", type=click.Path(path_type=Path), required=True, help="Output CSV file.")
@click.option("--common", is_flag=True, help="Use the global model only, without personalization.")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@study_option
def predict(
    file: Path, version: Version, table: Path, out: Path, study: StudyName | None, *, common: bool, force: bool
) -> None:
    """Write the rows of TABLE with the predictions of model VERSION.

    TABLE is a CSV or Parquet file. For classification, each row gets the predicted class and the class probabilities.
    For regression, it gets the predicted value and an 80 % prediction interval.
    """
    from appliance.trainer.tabular.predict import predict as predict_table  # noqa: PLC0415 - imports PyTorch (slow)

    check_overwrite(out, force=force)
    config = load(file)
    api = NodeApi(config.state)
    entry = api.lineage_entry(version, study)
    task = api.study(entry.study).study.task
    if task.name != "tabular":
        raise OperatorError(f"the study {entry.study} does not use tabular data; export its model instead")
    data_config = config.data.get(task.data)
    personalized, model_description = (
        _load_personalized_model(config, entry) if "classes" in task.options and not common else (None, "")
    )
    content = api.model(entry)
    rows, summary = predict_table(task.options, content, table, out, data_config, personalized=personalized)
    click.echo(f"{out}: {rows} rows")
    for name, value in summary.items():
        click.echo(f"{value:8.15g} {escape_unprintable(name)}")
    if model_description:
        click.echo(f"predicted by {model_description}")


def _load_personalized_model(config: Config, entry: LineageEntry) -> tuple["PersonalizedModel | None", str]:
    """Return this site's personalized model for a global model, if any, and a description of the model in use."""
    from appliance.trainer.personalization.ensemble import load_personalized  # noqa: PLC0415 - imports PyTorch (slow)

    try:
        return load_personalized(trainer_dir(config), entry.study, entry.digest), "the global and the local model"
    except OperatorError as error:
        return None, f"the global model only: {error}"
