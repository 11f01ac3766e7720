"""Executes the node's work orders for an analysis, on rows that must stay the same from its first sum to its last."""

import contextlib
import functools
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec import Struct

from appliance.aggregation.serialization import serialize
from appliance.analysis.history import History
from appliance.analysis.run import Run
from appliance.analysis.statistics.disclosure import sums_diagnostics
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.versions import analysis_fingerprint
from appliance.common.errors import OperatorError
from appliance.common.ids import DataName, NodeName
from appliance.consent.privacy_limit import find_budget_conflict
from appliance.protocol.data_reports import DataReport
from appliance.protocol.model_metadata import ANALYSIS_ROUND, INITIAL_MODEL
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.site.work_orders import WorkOrder
from appliance.system.files import prepare_directory, read_if_exists, write_atomically
from appliance.task_types.registry import task_type
from appliance.trainer.datasets.builtin import describe, find_data
from appliance.trainer.process.analysis_loader import load_analysis, load_rows
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.programs.summed_data import SummedData

if TYPE_CHECKING:
    from appliance.trainer.tabular.analysis_rows import TableRows

RECORDS_DIR = "analyses"

log = logging.getLogger(__name__)


class _RowsRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """The digests of the files and columns that an analysis has used at this site (``TableRows``).

    ``started_at`` is copied from the work orders, because a restored record may be from an earlier start of the study.
    """

    started_at: float
    files: str
    columns: dict[str, str]


class _RunState(NamedTuple):
    """What a session keeps from one work order for the next."""

    rows: "TableRows"
    run: Run


def find_analysis_data(study: Study, datasets: Mapping[DataName, Data]) -> Data:
    """Return the dataset of an analysis. Raises OperatorError if it is missing, or a privacy budget excludes it."""
    data = find_data(study, datasets)
    if conflict := find_budget_conflict(study, datasets):
        # Not a PrivacyError, which tells the other members that a budget is spent.
        raise OperatorError(conflict)
    return data


class AnalysisSession:
    """Executes the work orders of one analysis. The caller must have checked that the study is approved.

    Attributes:
        fingerprint: identifies the analysis, and must match at all sites.
    """

    def __init__(
        self,
        study: Study,
        datasets: Mapping[DataName, Data],
        directory: Path,
        code_dir: Path | None,
        node: NodeName,
        *,
        watch: DatasetWatch | None = None,
        has_earlier_approval: Callable[[Study], bool] = lambda _: False,
        read_permission: Callable[[Study], str] = lambda _: "",
    ) -> None:
        """``directory`` is the trainer's state directory. Raises OperatorError.

        ``watch`` rejects files that change while they are read. After a change, the caller needs a new session.
        ``has_earlier_approval`` tells whether the operator approved a study with release 0.4 or earlier. Such
        a stored approval covers only the sums that its review listed. For ``read_permission``, see ``AnalysisHistory``.
        """
        if not study.includes(node):
            raise OperatorError(f"this site is not in privacy.sites of the study {study.name}, so it takes no part")

        self._study = study
        self._data = find_analysis_data(study, datasets)
        self._node = node
        self._watch = watch
        self._has_earlier_approval = has_earlier_approval
        self._read_permission = read_permission
        self._directory = directory
        self.analysis = load_analysis(study.task, code_dir)
        self.fingerprint = analysis_fingerprint(study.task)

        hex_digest = study.digest.removeprefix("sha256:")
        self._record_path = directory / RECORDS_DIR / f"{hex_digest}.json"
        self._state: _RunState | None = None
        self._logged: set[str] = set()

    def load(self, order: WorkOrder, fetch: Callable[[], bytes]) -> None:
        """Read the table ahead of ``execute``. Raises OperatorError or RemoteError."""
        self._state = self._take_state(order, self._read_order(order, fetch))

    def execute(self, order: WorkOrder, fetch: Callable[[], bytes]) -> bytes:
        """Return the update to submit. ``fetch`` returns the order's base.

        Raises OperatorError or RemoteError, or whatever a plug-in raises.
        """
        transcript = self._read_order(order, fetch)
        rows, run = self._take_state(order, transcript)
        run.shares_errors = not self._study.task.bundle

        record = self._load_record(order, is_required=bool(transcript.sums))
        try:
            contribution = run.contribute(transcript)
        finally:
            self._log_warnings(rows)
            if record is not None:  # also after an error, of which other rows would be the cause
                self._require_same_rows(record, rows)

        if order.kind == INITIAL_MODEL and contribution.question.error:
            raise OperatorError(f"the analysis {self._study.task.name} fails: {contribution.question.error}")
        if order.kind == ANALYSIS_ROUND and record is None:
            SummedData(self._directory, self._study, self._data).record()
        if order.kind == ANALYSIS_ROUND:
            self._save_record(order, record, rows)
            rows.history.save()

        self._state = _RunState(rows=rows, run=run)
        if order.kind == INITIAL_MODEL:
            return serialize({}, ())
        return contribution.encode()

    @property
    def rows(self) -> "TableRows":
        """The rows of the latest order, or else newly loaded rows."""
        return self._load_rows() if self._state is None else self._state.rows

    @property
    def data_report(self) -> DataReport:
        """The findings so far, for this site's status."""
        if self._state is None:
            return DataReport()
        rows = self._state.rows
        return DataReport(findings=list(rows.findings), warnings=[str(text) for text in rows.cohort_warnings])

    def _take_state(self, order: WorkOrder, transcript: Transcript) -> _RunState:
        """Return the rows and the run that continue a transcript, and clear ``_state``."""
        state = self._state
        self._state = None  # a run that raises is not used again
        # Without sums, this may be a study that was deleted and started again.
        if state is not None and transcript.sums:
            return state

        if state is None:
            rows = self._load_rows()
        else:
            rows = state.rows
        if order.kind == ANALYSIS_ROUND:
            rows.history = self._open_history(order, rows)
        run = Run(self.analysis, rows, self._study.task.options)
        return _RunState(rows=rows, run=run)

    def _open_history(self, order: WorkOrder, rows: "TableRows") -> History:
        from appliance.trainer.process.analysis_history import AnalysisHistory  # noqa: PLC0415 - imports PyArrow

        read_permission = functools.partial(self._read_permission, self._study)
        return AnalysisHistory(self._directory, self._study, order.started_at, rows, read_permission)

    def _load_rows(self) -> "TableRows":
        study = self._study
        reading = contextlib.nullcontext() if self._watch is None else self._watch.reading()
        with reading:
            rows = load_rows(study.task, self._data)
        rows.site = self._node
        log.info(
            "study %s (%s) uses %d rows of the data %s: %s",
            study.name,
            study.digest,
            rows.count,
            study.task.data,
            describe(self._data),
        )
        return rows

    def _read_order(self, order: WorkOrder, fetch: Callable[[], bytes]) -> Transcript:
        """Validate an order, and return the transcript of the sums so far."""
        name = self._study.name
        if order.study != self._study or order.kind not in (INITIAL_MODEL, ANALYSIS_ROUND):
            raise OperatorError(f"the study {name} is an analysis, and has no work of the kind {order.kind}")

        if order.task not in ("", self.fingerprint):
            raise OperatorError(
                f"the study {name} uses {order.task}, but this site has {self.fingerprint}",
                remedy="install the same release at all sites",
            )
        self._require_reviewed_sums()

        if order.kind == INITIAL_MODEL:
            return Transcript(study=self._study.digest)
        transcript = Transcript.decode(fetch())
        if transcript.study != self._study.digest:
            raise OperatorError(f"the totals that the node sent are not those of the study {name}")
        return transcript

    def _require_reviewed_sums(self) -> None:
        """Raise OperatorError if a repeated study would sum more than the review of an earlier release has listed."""
        study = self._study
        if not task_type(study.task).declares_totals or not self._has_earlier_approval(study):
            return

        if sums_diagnostics(parse_options(study.task.options)):
            raise OperatorError(
                f"this site approved the study {study.name} with release 0.4 or earlier, which summed less for ph_test "
                f"and poisson; end that approval (p2pfl-node study refuse {study.name}), then review and approve or "
                "start the study again"
            )

    def _log_warnings(self, rows: "TableRows") -> None:
        texts = [*rows.warnings, *rows.findings]
        for text in texts:
            if text not in self._logged:
                self._logged.add(text)
                log.warning("data %s: %s", self._study.task.data, text)

    def _load_record(self, order: WorkOrder, *, is_required: bool) -> _RowsRecord | None:
        """Return the record of this start of the study, or None if this site has not contributed yet."""
        if order.kind == INITIAL_MODEL:
            return None

        with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):
            content = read_if_exists(self._record_path) or b""
            record = msgspec.json.decode(content, type=_RowsRecord)
            if record.started_at == order.started_at:
                return record

        if not is_required:
            return None
        raise OperatorError(
            f"this site can't tell which rows the earlier sums of {self._study.name} used, because "
            f"{self._record_path} is missing, damaged or too old",
            remedy="put it back if you have a newer copy, or stop the study. Repeat it only if the rows are unchanged",
        )

    def _require_same_rows(self, record: _RowsRecord, rows: "TableRows") -> None:
        """Raise OperatorError if the rows have changed: two totals would differ by exactly the changed rows."""
        is_same_file = record.files == rows.file_digest
        for column, digest in rows.column_digests.items():
            if column in record.columns:
                is_unchanged = record.columns[column] == digest
            else:  # a column that is used for the first time has no recorded digest
                is_unchanged = is_same_file
            if not is_unchanged:
                raise OperatorError(self._describe_changed_rows(is_same_file=is_same_file))

    def _describe_changed_rows(self, *, is_same_file: bool) -> str:
        name = self._study.task.data
        if is_same_file:
            source = f"[data.{name}] in node.toml"
        else:
            source = f"the file {self._data.path}"
        if self._data.held_out:
            source += " or held_out"

        return (
            f"the rows of {name} have changed since the first sum of {self._study.name}, and further sums would "
            f"reveal the change, also those of a new study; restore {source}, or stop the study: "
            f"p2pfl-node study stop {self._study.name}"
        )

    def _save_record(self, order: WorkOrder, record: _RowsRecord | None, rows: "TableRows") -> None:
        """Write the digests of the rows, unless ``record`` already has all columns that were used."""
        columns = dict(rows.column_digests)
        if record is not None:
            if columns.keys() <= record.columns.keys():
                return
            columns = record.columns | columns

        prepare_directory(self._record_path.parent)
        updated = _RowsRecord(started_at=order.started_at, files=rows.file_digest, columns=columns)
        write_atomically(self._record_path, msgspec.json.encode(updated))


def rows_record_version(path: Path) -> tuple[float, ...]:
    """Return a value that grows with each write of an analysis's record; empty if it is damaged. Raises StateError."""
    try:
        record = msgspec.json.decode(read_if_exists(path) or b"", type=_RowsRecord)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return ()
    return record.started_at, len(record.columns)
