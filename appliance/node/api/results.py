"""Builds the view of an analysis's committed result, or explains why there is none."""

import shlex
from collections.abc import Iterable

import msgspec

from appliance.analysis.result import ResultTable, decode_tables, encode_tables
from appliance.analysis.result_view import ResultView
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.publication import ShownResult, protect_result
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, compute_digest
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.sdk.views.studies import StudyView
from appliance.task_types.registry import task_type

# Have msgspec prepare the type at import. Worker threads must not be the first to use it; see ``result_view``.
msgspec.msgpack.Decoder(Transcript)


def require_result(study: StudyView) -> None:
    """Raise OperatorError unless the study is an analysis that has committed a result."""
    name = study.name
    if study.kind.has_model:
        raise OperatorError(f"the study {name} is not an analysis", remedy=f"see p2pfl-node study result {name}")
    if study.has_result:
        return

    if study.state == "finished":
        failure = "it has failed: " if study.has_failed else ""
        raise OperatorError(f"the analysis {name} has no result: {failure}{study.cause}")

    if study.state == "paused" and study.command:
        command = shlex.split(study.command)
    else:
        command = ["p2pfl-node", "study", "wait", name]
    raise OperatorError(f"the analysis {name} has no result yet ({study.phrase})", remedy="run", command=command)


def build_result(study: Study, sites: Iterable[NodeName], sums: int, content: bytes, error: str) -> ResultView:
    """Return the view of a committed result (``Transcript.result``). Raises OperatorError if it can't be read."""
    if task_type(study.task).declares_totals:
        shown = protect_result(content, study.task)
    else:  # a plug-in protects its own tables
        shown = ShownResult(decode_tables(content), is_exact=True)
    tables = {name: add_inference(table) for name, table in shown.tables.items()}
    # The digest of a result from before version 5 has no salt, so it would confirm a guess of a hidden count.
    digest = compute_digest(content if shown.is_exact else encode_tables(shown.tables))
    return ResultView(study=study.name, sites=sorted(sites), sums=sums, digest=digest, error=error, tables=tables)


def encode_result(result: ResultView) -> bytes:
    """Return a result as JSON. Raises OperatorError if the analysis has failed as a whole."""
    if result.error and not result.tables:
        raise OperatorError(f"the analysis {result.study} has failed: {result.error}")
    return msgspec.json.encode(result)


def add_inference(table: ResultTable) -> ResultTable:
    """Return the table with its intervals and p-values, or unchanged if its columns do not suit its method."""
    try:
        return with_inference(table)
    except (ArithmeticError, LookupError, TypeError, ValueError):
        return table
