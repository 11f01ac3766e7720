"""The part of ``p2pfl-node simulate`` that prints the result of an analysis."""

from pathlib import Path

import click

from appliance.cli.analysis_simulation_job import AnalysisOutcome, AnalysisSimulationJob
from appliance.cli.shared.result_files import write_result
from appliance.cli.shared.result_tables import print_tables
from appliance.cli.shared.row_counts import wrap_warning
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.api.results import build_result
from appliance.tables.report_lines import warning_line


def print_analysis(job: AnalysisSimulationJob, outcome: AnalysisOutcome, folder: Path | None) -> None:
    """Print the result, and write it to any ``folder``. Raises OperatorError, also if only one table has failed."""
    for warning in outcome.warnings:
        click.echo(wrap_warning(warning_line(escape_unprintable(warning))), err=True)

    study = job.study
    result = build_result(study.name, job.sites.names, outcome.sums, outcome.tables, outcome.error)
    origin = "random shards of one table" if job.sites.is_partition else "one for each table"
    sums = f"{result.sums} sum{'s' * (result.sums != 1)}"
    sites = f"{len(result.sites)} simulated site{'s' * (len(result.sites) != 1)}"
    click.echo(f"{study.name} on {sites} ({origin}), in {sums}\n")
    print_tables(result.tables, result.sites)
    if folder is not None:
        write_result(result, folder)
    if outcome.error:
        raise OperatorError(f"the analysis {study.task.name} fails: {outcome.error}")
