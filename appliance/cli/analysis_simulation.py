"""The part of ``p2pfl-node simulate`` that runs an analysis."""

from collections.abc import Mapping
from pathlib import Path

import click

from appliance.analysis.run import run_locally
from appliance.analysis.statistics.subgroups import SITE_NAME_BYTES
from appliance.cli.shared.progress import show_progress
from appliance.cli.shared.result_files import write_result
from appliance.cli.shared.result_tables import print_tables
from appliance.cli.shared.row_counts import wrap_warning
from appliance.cli.shared.task_errors import task_errors
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.api.results import build_result
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.tables.report_lines import warning_line
from appliance.trainer.process.analysis_loader import load_analysis, load_rows


def simulate_analysis(
    study: Study, files: Mapping[str, Data], shards: int, code: Path | None, folder: Path | None
) -> None:
    """Print the result, and write it to ``folder`` if given. Raises OperatorError, also if only one table has failed.

    Args:
        files: each site's table by its name, or one table to divide into ``shards``.
    """
    task, summary = study.task, f"the analysis {study.task.name} fails"
    with task_errors(summary, code), show_progress("running the analysis"):
        analysis = load_analysis(task, code)
        sites = tables = {name: load_rows(task, data) for name, data in files.items()}
        if len(tables) == 1:
            sites = {f"site{number}": rows for number, rows in enumerate(next(iter(tables.values())).split(shards))}
        for name, rows in sites.items():
            rows.site = name.encode()[-SITE_NAME_BYTES:].decode(errors="ignore")  # it may be a long path
        transcript, error = run_locally(analysis, task.options, sites)
    warnings = [(name, text) for name, rows in tables.items() for text in rows.warnings]
    for name, text in (*warnings, *((name, text) for name, rows in sites.items() for text in rows.findings)):
        click.echo(wrap_warning(warning_line(escape_unprintable(f"{name}: {text}"))), err=True)
    result = build_result(study.name, sites, len(transcript.sums), transcript.result or b"{}", error)
    origin = "one for each table" if len(tables) > 1 else "random shards of one table"
    sums = f"{result.sums} sum{'s' * (result.sums != 1)}"
    click.echo(f"{study.name} on {len(sites)} simulated sites ({origin}), in {sums}\n")
    print_tables(result.tables, result.sites)
    if folder is not None:
        write_result(result, folder)
    if error:
        raise OperatorError(f"{summary}: {error}")
