"""``p2pfl-node data``: column statistics of this site's tables, and pooled statistics across all sites."""

from pathlib import Path

import click
from rich.text import Text

from appliance.aggregation.column_statistics import read_statistics
from appliance.cli.data_list import list_datasets
from appliance.cli.data_publish import publish, withdraw
from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.model_options import choose_study, study_option
from appliance.cli.shared.options import config_option
from appliance.cli.shared.rendering import console, table
from appliance.common.errors import OperatorError
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.config.config import Config, load
from appliance.drafting.descriptions.data_job import DescribeJob
from appliance.protocol.settings import Data
from appliance.readiness.access_job import AccessJob
from appliance.readiness.missing_paths import find_missing_paths
from appliance.sdk.client import NodeApi
from appliance.tables.report_lines import warning_line
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.row_counts import wrap_warning


@click.group(
    cls=Group,
    commands=[list_datasets, publish, withdraw],
    sections=[
        Section(title="Look at the data (analysts)", names=["describe", "list", "statistics"]),
        Section(title="Check the access to the data (administrators)", names=["check"]),
        Section(title="Describe a table to the other sites (data stewards)", names=["publish", "withdraw"]),
    ],
)
def data() -> None:
    """Inspect tables, and describe them to the other sites."""


@data.command(examples={"Look at the dataset that node.toml calls visits": "p2pfl-node data describe visits"})
@config_option
@click.argument("name", required=False)
def describe(file: Path, name: str | None) -> None:
    """Summarize the columns of this site's table NAME. No data leaves this machine."""
    config = load(file)
    source = _select_table(config, file, name)
    content = run_job(DescribeJob(source), LocalSite(file=file, config=config))

    headings = ("missing", "distinct", "min", "mean", "max")
    columns = table("column", *headings, right=headings)
    for column in content.columns:
        display_name = column.name
        if column.study_name != column.name:
            display_name += f" = {column.study_name}"
        values = map(_format_number, column.statistics)
        columns.add_row(Text(escape_unprintable(display_name)), str(column.missing), str(column.distinct), *values)
    click.echo(f"{source.path}: {content.rows} rows")
    console().print(columns)

    day_columns = [column.name for column in content.columns if column.is_days]
    if day_columns:
        names = escape_unprintable(", ".join(day_columns))
        click.echo(f"in days (dates since 1970): {names}")
    if content.unreadable:
        names = escape_unprintable(", ".join(content.unreadable))
        click.echo(f"unsupported columns (neither text nor numeric): {names}")
    for warning in content.warnings:
        line = warning_line(escape_unprintable(warning))
        click.echo(wrap_warning(line))


@data.command(
    short_help="Check that the trainer can open the datasets.",
    examples={"Check all datasets of node.toml": "sudo p2pfl-node data check"},
)
@config_option
def check(file: Path) -> None:
    """Check that the trainer can open the files of each dataset, without reading them.

    For root on an installed node, this has the user, the mounts and the SELinux domain of the trainer service.
    For anyone else, it has the caller's own permissions. In a directory, it tries up to 1000 files.

    It warns of an interpreter or a studies.code that does not exist.
    """
    config = load(file)
    for warning in find_missing_paths(config):
        click.echo(format_warning(warning))

    site = LocalSite(file=file, config=config)
    if problems := run_job(AccessJob(dict(config.data)), site):
        raise OperatorError("\n".join(problems))
    click.echo(f"{'The trainer' if site.drops_root else 'Your user'} can open all datasets.")


def _select_table(config: Config, file: Path, name: str | None) -> Data:
    """Return the named table or, without a name, the site's only table. Raises OperatorError."""
    tables = {key: dataset for key, dataset in config.data.items() if dataset.source == "table"}
    if not tables:
        raise OperatorError(
            "this site has no table", remedy=f'add one to {file}: [data.NAME], source = "table", path = ...'
        )

    available = ", ".join(sorted(tables))
    if name is None:
        if len(tables) > 1:
            raise OperatorError(f"specify a table; this site has {available}")
        return next(iter(tables.values()))
    if name not in tables:
        raise OperatorError(f"there is no table {name}; this site has {available}")
    return tables[name]


@data.command(
    short_help="Show column statistics pooled across all sites.",
    examples={"Show the statistics of the columns that the study risk uses": "p2pfl-node data statistics --study risk"},
)
@config_option
@study_option
def statistics(file: Path, study: str | None) -> None:
    """Show statistics of the numeric columns, pooled across all sites.

    They are computed from the sums that each site reports in the statistics round, before training starts. No site
    reports a sum of fewer than 10 values. All figures are rounded, as the model holds them, so that two studies don't
    reveal a row.
    """
    api = NodeApi(load(file).state)
    lineage = api.lineage(choose_study(api, study))
    if not lineage:
        raise OperatorError("there is no model yet", remedy="see p2pfl-node study list")

    latest = lineage[-1]
    pooled = read_statistics(api.model(latest))
    task = api.study(latest.study).study.task
    features = list(task.options.get("numbers", []))
    has_numeric_target = task_type(task).has_feature_columns and "classes" not in task.options
    target = task.options["label"] if has_numeric_target else ""
    has_numeric_columns = bool(features) or has_numeric_target
    if pooled is None or not has_numeric_columns:
        raise OperatorError(f"the study {latest.study} does not use a table with numeric columns")
    if not pooled.any():
        raise OperatorError(
            f"the statistics round of the study {latest.study} has not finished", remedy="try again soon"
        )

    headings = ("count", "missing", "mean", "std")
    columns = table("column", *headings, right=headings)
    # Column order in ``pooled``: the numeric features, their logarithms, then the target for regression.
    column_stats = list(zip(features, pooled.T, strict=False))
    if has_numeric_target:
        column_stats.append((target, pooled.T[-1]))
    for name, (count, missing, mean, std) in column_stats:
        label = Text(escape_unprintable(name))
        columns.add_row(label, _format_count(count), _format_count(missing), _format_number(mean), _format_number(std))
    click.echo(f"{latest.study}: approximate statistics, pooled across all sites")
    console().print(columns)


def _format_count(count: float) -> str:
    return f"<{MIN_ROWS}" if count < MIN_ROWS else f"{count:.0f}"


def _format_number(value: float) -> str:
    if 1e5 <= abs(value) < 1e15:  # five significant digits would need an exponent
        return f"{value:.0f}"
    return f"{value:.5g}"
