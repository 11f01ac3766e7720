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

_ENDED = "the-analysis"
_TEXT_WIDTH = 65


def dry_run_analysis(config: Config, study: Study) -> dict[str, list[str]]:
    """Return the lines of a report by heading. Raises OperatorError if the analysis can't run at this site."""
    task, code_dir = study.task, config.studies.code
    data = find_analysis_data(study, config.data)
    with task_errors(f"the analysis {task.name} fails with this site's data", code_dir):
        analysis, rows = load_analysis(task, code_dir), load_rows(task, data)
        transcript, error = run_locally(_with_error_as_table(analysis), task.options, {config.node: rows})
    tables, sums = decode_tables(transcript.result or b"{}"), len(transcript.sums)
    if error and not (tables and sums):
        reason = escape_unprintable(tables[_ENDED].error) if _ENDED in tables else error
        raise OperatorError(f"the analysis {task.name} fails: {reason}")
    lines = [f"{sums} sum{'s' * (sums != 1)}; a replay without rows gives the same result"]
    if error:
        lines.append("With this site's rows alone, these fail; the totals of all sites decide:")
        lines += [
            f"- {'it ends early' if name == _ENDED else name}: {t.error}" for name, t in tables.items() if t.error
        ]
    return {
        "analysis": [analysis_fingerprint(task)],
        "data": [f"{rows.count} rows{', including those of held_out' * bool(data.held_out)}"],
        "columns": rows.report,
        "local run": [
            part
            for line in lines
            for part in textwrap.wrap(escape_unprintable(line), _TEXT_WIDTH, subsequent_indent="  " * (line[0] == "-"))
        ],
    }


def _with_error_as_table(analysis: Analysis) -> Analysis:
    """Tell the errors that an analysis raises because of its totals from those that show a fault in its code."""

    def catch(sums: Sums[Mapping[str, Any]]) -> Sums[Mapping[str, Any]]:
        try:
            return (yield from sums)
        except AnalysisError as error:
            return {_ENDED: ResultTable(error=str(error) or "it has raised AnalysisError")}

    def start(rows: Rows, options: dict[str, Any]) -> Sums[Mapping[str, Any]]:
        sums = analysis(rows, options)
        return catch(sums) if isinstance(sums, Generator) else sums

    return start
