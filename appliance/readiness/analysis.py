"""Tries an analysis on this site's rows alone."""

import tempfile
import textwrap
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from appliance.analysis.interface import Analysis, AnalysisError, Rows, Sums
from appliance.analysis.result import ResultTable, decode_tables
from appliance.analysis.run import run_locally
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.site_differences import looks_like_date
from appliance.common.data_problems import DataProblem
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.study import Study
from appliance.readiness.report import DryRun, report_rows
from appliance.readiness.request import Depth, ReadinessRequest
from appliance.site.work_orders import WorkOrder
from appliance.system.log_levels import errors_only
from appliance.task_types.registry import task_type
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.process import analysis_session
from appliance.trainer.process.analysis_session import AnalysisSession
from appliance.trainer.tabular.cohort_values import RareSelection

if TYPE_CHECKING:
    from appliance.trainer.tabular.analysis_rows import TableRows

_FATAL_ERROR_TABLE = "the-analysis"
"""The name of the table that holds the AnalysisError with which the whole analysis has ended."""
_TEXT_WIDTH = 65


def dry_run_analysis(request: ReadinessRequest, depth: Depth) -> DryRun:
    """Compute the first contribution, and check the conditions. Raises OperatorError.

    Later steps depend on the totals, and might fail with one site's rows alone. Only ``Depth.REPORT`` tries them.
    """
    study = request.study
    config = request.config
    code_dir = config.studies.code
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as directory,
        task_errors(f"the analysis {study.task.name} fails with this site's data", code_dir),
        errors_only(analysis_session.log),
    ):
        session = AnalysisSession(study, config.data, Path(directory), code_dir, config.node)
        order = WorkOrder(kind=INITIAL_MODEL, round=0, base=None, study=study, task=request.start.task)
        session.execute(order, fetch=bytes)

        findings = _check_conditions(study, session.rows)
        if task_type(study.task).declares_totals:
            repeated = session.rows.describe_repeats(parse_options(study.task.options))
            findings = replace(findings, repeated_persons=repeated)
        if depth is Depth.REPORT:
            return replace(findings, report=_run_to_end(config, study, session))
        return findings


def _check_conditions(study: Study, rows: "TableRows") -> DryRun:
    """Check the bounds and the cohort of a built-in analysis, which itself does so only after its first sum."""
    if not task_type(study.task).declares_totals:
        return DryRun()

    options = parse_options(study.task.options)
    bounds = [(column, bound) for column, bound in options.bounds() if column in options.declared_numbers]
    for column, bound in bounds:
        holds_dates = rows.holds_dates(column)
        if isinstance(bound, str):
            if not holds_dates:
                doubt = f"it compares {column} with the date {bound}, so it fails unless another site has dates in it"
                return DryRun(doubt=doubt)
        elif holds_dates and looks_like_date(bound):
            raise OperatorError(
                f'{column} holds dates; instead of {bound}, the study needs a date such as "2021-01-01"'
            )

    # The site takes part. The other sites learn of a rare value, but nothing about the size of its cohort.
    has_rare_value = any(isinstance(text, RareSelection) for text in rows.cohort_warnings)
    problem: DataProblem | None = "merged-categories" if has_rare_value else None
    return DryRun(problem=problem, column_warnings=[str(text) for text in rows.cohort_warnings])


def _run_to_end(config: Config, study: Study, session: AnalysisSession) -> str:
    """Return the report of a run with only this site. Raises OperatorError."""
    task = study.task
    rows = session.rows
    transcript, error = run_locally(_with_error_as_table(session.analysis), task.options, {config.node: rows})

    tables = decode_tables(transcript.result or b"{}")
    sums = len(transcript.sums)
    has_partial_result = bool(tables) and sums > 0
    if error and not has_partial_result:
        reason = escape_unprintable(tables[_FATAL_ERROR_TABLE].error) if _FATAL_ERROR_TABLE in tables else error
        raise OperatorError(f"the analysis {task.name} fails: {reason}")

    row_count = f"{rows.count} rows"
    if config.data[task.data].held_out:
        row_count += ", including those of held_out"
    lines = report_rows("analysis", [session.fingerprint])
    lines += report_rows("data", [row_count])
    lines += report_rows("columns", rows.report)
    lines += report_rows("local run", _describe_run(sums, tables, has_failed=bool(error)))
    return "\n".join(lines)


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
