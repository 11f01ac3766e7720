"""The part of ``p2pfl-node simulate`` that prints the result of an analysis."""

from pathlib import Path

import click

from appliance.cli.shared.result_files import write_result
from appliance.cli.shared.result_tables import print_tables
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.api.results import build_result
from appliance.simulation.jobs.analysis_job import AnalysisOutcome, AnalysisSimulationJob
from appliance.tables.report_lines import warning_line
from appliance.trainer_jobs.row_counts import wrap_warning


def print_analysis(job: AnalysisSimulationJob, outcome: AnalysisOutcome, folder: Path | None) -> None:
    """Print the result, and write its files to ``folder`` unless that is None.

    Raises OperatorError if the analysis has failed, even in only one table.
    """
    for warning in outcome.warnings:
        line = warning_line(escape_unprintable(warning))
        click.echo(wrap_warning(line), err=True)

    study = job.study
    result = build_result(study, job.sites.names, outcome.sums, outcome.tables, outcome.error)
    if job.sites.is_partition:
        origin = "random shards of one table"
    else:
        origin = "one for each table"
    site_noun = "site" if len(result.sites) == 1 else "sites"
    sum_noun = "sum" if result.sums == 1 else "sums"
    click.echo(f"{study.name} on {len(result.sites)} simulated {site_noun} ({origin}), in {result.sums} {sum_noun}\n")
    print_tables(result.tables, result.sites)

    if folder is not None:
        write_result(result, folder)
    if outcome.error:
        raise OperatorError(f"the analysis {study.task.name} fails: {outcome.error}")
