"""``p2pfl-node study result``: prints the tables of an analysis, and writes them to files."""

from pathlib import Path

import click
import msgspec

from appliance.cli.shared.options import config_option, with_config
from appliance.cli.shared.result_files import write_result
from appliance.cli.shared.result_tables import print_tables
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.sdk.client import NodeApi


@click.command(short_help="Print the tables of an analysis, or write them to files.")
@config_option
@click.argument("name")
@click.option("--out", "folder", metavar="FOLDER", type=click.Path(path_type=Path), help="Write CSV files and plots.")
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/studies/NAME/result.")
def result(file: Path, name: str, folder: Path | None, *, as_json: bool) -> None:
    """Print the tables of a finished analysis. The exit status is 1 if the analysis or one of its tables has failed.

    --out writes each table as CSV, with all digits and as printed, and result.json, which also has the tests and the
    covariances. With matplotlib, it adds survival curves and forest plots as PDF, SVG and PNG.
    """
    try:
        api = NodeApi(load(file).state)
        analysis = api.result(name)
    except OperatorError as error:
        raise OperatorError(with_config(str(error))) from None

    if folder is not None:  # first, because printing may end the process with a closed pipe
        write_result(analysis, folder)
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
