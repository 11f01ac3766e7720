"""``p2pfl-node data``: shows this site's tables, and the statistics of all sites' tables together."""

from pathlib import Path

import click
import safetensors.numpy
from rich.text import Text

from appliance.aggregation.column_statistics import POOLED
from appliance.cli.options import config_option
from appliance.cli.rendering import console, table
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import shown
from appliance.config.config import load
from appliance.operator.client import NodeApi


@click.group()
def data() -> None:
    """The tables that studies learn from."""


@data.command()
@config_option
@click.argument("name", required=False)
def describe(file: Path, name: str | None) -> None:
    """Show the columns of this site's table NAME. Nothing of it leaves this machine."""
    from appliance.trainer.tabular.column_mapping import ColumnMapping  # noqa: PLC0415 - only this command reads tables
    from appliance.trainer.tabular.table import Table  # noqa: PLC0415 - needs PyArrow

    tables = {key: each for key, each in load(file).data.items() if each.source == "table"}
    if not tables:
        raise OperatorError(f'this site has no table; name one in {file}: [data.NAME], source = "table", path = ...')
    if name not in tables and (name is not None or len(tables) > 1):
        known = ", ".join(sorted(tables))
        raise OperatorError(
            f"{'say which table' if name is None else f'there is no table {name}'}; this site has {known}"
        )
    described = tables[name] if name else next(iter(tables.values()))
    assert described.path is not None  # noqa: S101 - a table has one
    naming = ColumnMapping(described)
    content = Table(described.path, naming=naming)
    numbers = ("missing", "different", "least", "mean", "most")
    columns = table("column", *numbers, right=numbers)
    for column in content.names:
        found, study = content.summary(column), naming.study(column)
        values = [_number(each) for each in (found.least, found.mean, found.most) if each is not None]
        called = shown(column) if study == column else f"{shown(column)} = {shown(study)}"
        columns.add_row(Text(called), str(found.missing), str(found.different), *values)
    click.echo(f"{described.path}: {content.rows} rows")
    console().print(columns)
    if content.unread:
        click.echo(f"neither text nor numbers, so no study can use them: {shown(', '.join(content.unread))}")


@data.command()
@config_option
@click.option("--study", help="Whose; without it, of the study that trained last.")
def statistics(file: Path, study: str | None) -> None:
    """Show what all sites know together of the columns of numbers.

    It follows from sums that each site tells before a study's first training. No site tells a sum of fewer than 10
    values.
    """
    api = NodeApi(load(file).state)
    lineage = api.lineage(study)
    if not lineage:
        raise OperatorError("there is no model yet; see p2pfl-node study list")
    newest = lineage[-1]
    tensors = safetensors.numpy.load(api.model(newest))
    pooled = next((tensor for name, tensor in tensors.items() if name.rpartition(".")[2] == POOLED), None)
    task = api.study(newest.study).study.task
    names = [*task.options.get("numbers", [])]
    label = [task.options["label"]] if task.name == "tabular" and "classes" not in task.options else []
    if pooled is None or not names + label:
        raise OperatorError(f"the study {newest.study} learns from no table with columns of numbers")
    if not pooled.any():
        raise OperatorError(f"the sites have not told their sums for the study {newest.study} yet; try again soon")
    numbers = ("values", "missing", "mean", "spread")
    columns = table("column", *numbers, right=numbers)
    # The columns are: the numbers, their logarithms, and the label if it is an amount.
    told = [*zip(names, pooled.T, strict=False), *zip(label, pooled.T[-1:], strict=False)]
    for name, (values, missing, mean, spread) in told:
        columns.add_row(Text(shown(name)), f"{values:.0f}", f"{missing:.0f}", _number(mean), _number(spread))
    click.echo(f"{newest.study}: the tables of all sites together")
    console().print(columns)


def _number(value: float) -> str:
    return f"{value:.0f}" if 1e5 <= abs(value) < 1e15 else f"{value:.5g}"
