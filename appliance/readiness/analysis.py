"""The part of ``p2pfl-node check`` that runs an analysis on this site's rows alone."""

import textwrap
from collections.abc import Generator, Mapping
from typing import Any

from appliance.analysis.interface import Analysis, AnalysisError, Rows, Sums
from appliance.analysis.result import ResultTable, decode_tables
from appliance.analysis.run import run_locally
from appliance.analysis.versions import analysis_fingerprint
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config
from appliance.protocol.study import Study
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.process.analysis_loader import load_analysis, load_rows
from appliance.trainer.process.analysis_session import find_analysis_data

_FATAL_ERROR_TABLE = "the-analysis"
"""The name of the table that holds the AnalysisError with which the whole analysis has ended."""
_TEXT_WIDTH = 65


def dry_run_analysis(config: Config, study: Study) -> dict[str, list[str]]:
    """Return the lines of a report by heading. Raises OperatorError if the analysis can't run at this site."""
    task = study.task
    code_dir = config.studies.code
    data = find_analysis_data(study, config.data)
    with task_errors(f"the analysis {task.name} fails with this site's data", code_dir):
        analysis = load_analysis(task, code_dir)
        rows = load_rows(task, data)
        transcript, error = run_locally(_with_error_as_table(analysis), task.options, {config.node: rows})

    tables = decode_tables(transcript.result or b"{}")
    sums = len(transcript.sums)
    has_partial_result = bool(tables) and sums > 0
    if error and not has_partial_result:
        reason = escape_unprintable(tables[_FATAL_ERROR_TABLE].error) if _FATAL_ERROR_TABLE in tables else error
        raise OperatorError(f"the analysis {task.name} fails: {reason}")

    row_count = f"{rows.count} rows"
    if data.held_out:
        row_count += ", including those of held_out"
    return {
        "analysis": [analysis_fingerprint(task)],
        "data": [row_count],
        "columns": rows.report,
        "local run": _describe_run(sums, tables, has_failed=bool(error)),
    }


def _describe_run(sums: int, tables: Mapping[str, ResultTable], *, has_failed: bool) -> list[str]:
    """Return wrapped lines with the number of sums, and the error of each table that has failed."""
    noun = "sum" if sums == 1 else "sums"
    lines = textwrap.wrap(f"{sums} {noun}; a replay without rows gives the same result", _TEXT_WIDTH)
    if not has_failed:
        return lines

    lines += textwrap.wrap("With this site's rows alone, these fail; the totals of all sites decide:", _TEXT_WIDTH)
    for name, table in tables.items():
        if table.error:
            label = "it ends early" if name == _FATAL_ERROR_TABLE else name
            failure = escape_unprintable(f"- {label}: {table.error}")
            lines += textwrap.wrap(failure, _TEXT_WIDTH, subsequent_indent="  ")
    return lines


def _with_error_as_table(analysis: Analysis) -> Analysis:
    """Wrap an analysis so that an AnalysisError becomes the table ``_FATAL_ERROR_TABLE``.

    This separates the errors that an analysis raises because of its totals from the faults in its code.
    """

    def catch(sums: Sums[Mapping[str, Any]]) -> Sums[Mapping[str, Any]]:
        try:
            return (yield from sums)
        except AnalysisError as error:
            return {_FATAL_ERROR_TABLE: ResultTable(error=str(error) or "it has raised AnalysisError")}

    def start(rows: Rows, options: dict[str, Any]) -> Sums[Mapping[str, Any]]:
        sums = analysis(rows, options)
        return catch(sums) if isinstance(sums, Generator) else sums

    return start
