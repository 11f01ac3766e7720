"""``p2pfl-node study result``: prints the result of a study, and writes it to files."""

import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from appliance.cli.report.html_file import REPORT_FILE, render_report
from appliance.cli.report.model_files import write_model_result
from appliance.cli.report.model_result import fetch_model_result, fetch_summary
from appliance.cli.report.snapshot import analysis_snapshot
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_option, config_words
from appliance.cli.shared.result_files import write_result
from appliance.cli.shared.result_tables import print_tables
from appliance.cli.shared.summary_output import is_on_table, print_site_weights, print_summary
from appliance.cli.study.site_failures import print_failures, warn_of_never_trained
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.config.config import load
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails


@click.command(
    cls=Command,
    short_help="Print the result of a study, or write its report and tables.",
    examples={"Write the report and the tables to a directory": "p2pfl-node study result risk --out risk-report"},
)
@config_option
@click.argument("name")
@click.option(
    "--out",
    "folder",
    metavar="FOLDER",
    type=click.Path(path_type=Path),
    help="Write report.html, the CSV files and the plots to this directory.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/studies/NAME/summary, or of its /result.")
def result(file: Path, name: str, folder: Path | None, *, as_json: bool) -> None:
    """Print the performance of a study's best model, or the tables of a finished analysis.

    --out writes each table as CSV, result.json, and report.html: the study's page as one file, which
    opens and prints without a node. The report and methods.csv have a script's arguments, which may hold paths.
    With matplotlib, a model gets its learning curves, ROC curve and calibration as SVG, and an analysis its survival
    curves and forest plots as PDF, SVG and PNG. An analysis also gets its tables as printed. With --out, a model's
    figures are not printed.

    The exit status is 1 if no model has been evaluated, or if the analysis or one of its tables has failed.
    """
    with _commands_with_config():
        config = load(file)
        api = NodeApi(config.state)
        details = api.study(name, archived=True)

    for text in details.view.notices:
        click.echo(wrap(escape_unprintable(text), indent=2, width=80), err=True)
    warn_of_never_trained(details.view)
    print_failures(details.view, config.node, err=True)
    if details.view.kind.has_model:
        _model_result(api, details, folder, as_json=as_json)
    else:
        _analysis_result(api, details, folder, as_json=as_json)


@contextlib.contextmanager
def _commands_with_config() -> Iterator[None]:
    """Add ``--config`` to an error's command."""
    try:
        yield
    except OperatorError as error:
        if not error.command:
            raise
        raise error.with_remedy(error.remedy, [*error.command, *config_words()]) from None


def _model_result(api: NodeApi, details: StudyDetails, folder: Path | None, *, as_json: bool) -> None:
    if folder is None:
        with _commands_with_config():
            summary = fetch_summary(api, details.view)
    else:  # first, because printing may end the process with a closed pipe
        with _commands_with_config():
            model = fetch_model_result(api, details.view.name)
        write_model_result(model, folder, datetime.now(UTC))
        summary = model.summary

    if as_json:
        click.echo(msgspec.json.encode(summary))
    elif folder is None:
        print_summary(summary, is_complete=True, has_table=is_on_table(details.study))
        print_site_weights(details.view)


def _analysis_result(api: NodeApi, details: StudyDetails, folder: Path | None, *, as_json: bool) -> None:
    with _commands_with_config():
        analysis = api.result(details.view.name)

    if folder is not None:  # first, because printing may end the process with a closed pipe
        snapshot = analysis_snapshot(details, analysis, datetime.now(UTC))
        write_result(analysis, folder, {REPORT_FILE: render_report(snapshot)})
    if as_json:
        click.echo(msgspec.json.encode(analysis))
    else:
        title = f"{analysis.study}: the result of {format_names(analysis.sites)}"
        click.echo(click.wrap_text(title) + "\n")
        print_tables(analysis.tables, analysis.sites)

    failed = [table_name for table_name, table in analysis.tables.items() if table.error]
    if failed:
        failed_names = ", ".join(failed)
        raise OperatorError(f"{len(failed)} of {len(analysis.tables)} tables failed: {failed_names}")
    if analysis.error:
        raise OperatorError(f"the analysis {analysis.study} has failed: {analysis.error}")
