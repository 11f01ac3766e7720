"""Builds the view of an analysis's committed result, or explains why there is none."""

import importlib
from collections.abc import Iterable

import msgspec

from appliance.analysis.result import ResultTable, decode_tables
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, StudyName, compute_digest
from appliance.common.transcript import Transcript
from appliance.operator.result_view import ResultView
from appliance.operator.views import StudyView

MALFORMED_TABLE_ERRORS = (ArithmeticError, LookupError, TypeError, ValueError)
"""What a table raises if a plug-in has given it the method of a built-in table, but other columns or values."""

msgspec.msgpack.Decoder(Transcript)  # as in ``result_view``: worker threads must not be the first to use the type


def require_result(study: StudyView) -> None:
    """Raise OperatorError unless the study is an analysis that has committed a result."""
    name = study.name
    if not study.is_analysis:
        raise OperatorError(f"the study {name} is not an analysis; see p2pfl-node model list --study {name}")
    if study.has_result:
        return
    if study.state == "finished":
        raise OperatorError(f"the analysis {name} has no result: it {study.text}")
    remedy = study.command if study.state == "paused" and study.command else f"p2pfl-node study wait {name}"
    raise OperatorError(f"the analysis {name} has no result yet: it {study.text}; run {remedy}")


def build_result(study: StudyName, sites: Iterable[NodeName], sums: int, content: bytes, error: str) -> ResultView:
    """Return the view of a committed result (``Transcript.result``). Raises OperatorError if it has only an error."""
    tables = {name: add_inference(table) for name, table in decode_tables(content).items()}
    if error and not tables:
        raise OperatorError(f"the analysis {study} has failed: {error}")
    return ResultView(study, sorted(sites), sums, compute_digest(content), error, tables)


def add_inference(table: ResultTable) -> ResultTable:
    """Return the table with its intervals and p-values, or unchanged if its columns do not suit its method."""
    try:
        return importlib.import_module("appliance.analysis.statistics.inference").with_inference(table)
    except (*MALFORMED_TABLE_ERRORS, ImportError):
        return table
