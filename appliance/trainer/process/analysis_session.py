"""Executes the node's work orders for an analysis, on rows that must stay the same from its first sum to its last."""

import contextlib
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from appliance.aggregation.serialization import serialize
from appliance.analysis.run import Run
from appliance.analysis.versions import VERSION, analysis_fingerprint, find_version
from appliance.common.errors import OperatorError
from appliance.common.ids import DataName, NodeName
from appliance.config.privacy_limit import find_budget_conflict
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.site.work_orders import WorkOrder
from appliance.system.files import prepare_directory, read_if_exists, write_atomically
from appliance.trainer.datasets.builtin import describe, find_data
from appliance.trainer.process.analysis_loader import load_analysis, load_rows

if TYPE_CHECKING:
    from appliance.trainer.tabular.analysis_rows import TableRows

RECORDS_DIR = "analyses"

log = logging.getLogger(__name__)


class _RowsRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """The digests of the files and columns that an analysis has used at this site (``TableRows``).

    ``started_at`` is that of the work orders: a restored record may be from an earlier start of the same study.
    """

    started_at: float
    files: str
    columns: dict[str, str]


def find_analysis_data(study: Study, datasets: Mapping[DataName, Data]) -> Data:
    """Return the data of an analysis. Raises OperatorError if this site has none, or it is barred."""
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
        self, study: Study, datasets: Mapping[DataName, Data], directory: Path, code_dir: Path | None, node: NodeName
    ) -> None:
        """``directory`` is the trainer's state directory. Raises OperatorError."""
        if not study.includes(node):
            raise OperatorError(f"this site is not in privacy.sites of the study {study.name}, so it takes no part")
        self._study, self._data = study, find_analysis_data(study, datasets)
        self._node, self._code_dir, self._version = node, code_dir, VERSION
        self._analysis = load_analysis(study.task, code_dir)
        self.fingerprint = analysis_fingerprint(study.task)
        self._record_path = directory / RECORDS_DIR / f"{study.digest.removeprefix('sha256:')}.json"
        self._state: tuple[TableRows, Run] | None = None
        self._logged: set[str] = set()

    def execute(self, order: WorkOrder, fetch: Callable[[], bytes]) -> bytes:
        """Return the update to submit. ``fetch`` returns the order's base.

        Raises OperatorError or RemoteError, or whatever a plug-in raises.
        """
        transcript = self._read_order(order, fetch)
        state, self._state = self._state, None  # a run that raises is not used again
        if state is None or (not transcript.sums and state[0].has_changed):
            rows = load_rows(self._study.task, self._data, self._version)
            rows.site = self._node
            text = "study %s (%s) uses %d rows of the data %s: %s"
            log.info(text, order.study.name, transcript.study, rows.count, order.study.task.data, describe(self._data))
        else:
            rows = state[0]
        # Without sums, this may be a study that was deleted and started again.
        run = state[1] if state and transcript.sums else Run(self._analysis, rows, self._study.task.options)
        run.shares_errors = not self._study.task.bundle
        record = self._load_record(order) if transcript.sums else None
        try:
            contribution = run.contribute(transcript)
        finally:
            self._log_warnings(rows)
            if record is not None:  # also after an error, of which other rows would be the cause
                self._require_same_rows(record, rows)
        if order.kind == "first" and contribution.question.error:
            raise OperatorError(f"the analysis {self._study.task.name} fails: {contribution.question.error}")
        if order.kind == "analyze":
            self._save_record(order, record, rows)
        self._state = rows, run
        return serialize({}, ()) if order.kind == "first" else contribution.encode()

    def _read_order(self, order: WorkOrder, fetch: Callable[[], bytes]) -> Transcript:
        name = self._study.name
        if order.study != self._study or order.kind not in ("first", "analyze"):
            raise OperatorError(f"the study {name} is an analysis, and has no work of the kind {order.kind}")
        if (version := find_version(self._study.task, order.task) if order.task else VERSION) is None:
            raise OperatorError(
                f"the study {name} uses {order.task}, but this site has {self.fingerprint}; install the same release "
                "at all sites"
            )
        if version != self._version:
            self._analysis, self._state = load_analysis(self._study.task, self._code_dir, version), None
            self._version, self.fingerprint = version, analysis_fingerprint(self._study.task, version)
        transcript = Transcript(self._study.digest) if order.kind == "first" else Transcript.decode(fetch())
        if transcript.study != self._study.digest:
            raise OperatorError(f"the totals that the node sent are not those of the study {name}")
        return transcript

    def _log_warnings(self, rows: "TableRows") -> None:
        changed = ["the file has changed, but the analysis continues with its earlier rows"] * rows.has_changed
        for text in (*rows.warnings, *rows.findings, *changed):
            if text not in self._logged:
                self._logged.add(text)
                log.warning("data %s: %s", self._study.task.data, text)

    def _load_record(self, order: WorkOrder) -> _RowsRecord:
        with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):
            record = msgspec.json.decode(read_if_exists(self._record_path) or b"", type=_RowsRecord)
            if record.started_at == order.started_at:
                return record
        raise OperatorError(
            f"this site can't tell which rows the earlier sums of {self._study.name} used, because "
            f"{self._record_path} is missing, damaged or too old; put it back (after a restore, it is in a folder "
            "before-restore-*), or stop the study. Repeat it only if the rows are unchanged"
        )

    def _require_same_rows(self, record: _RowsRecord, rows: "TableRows") -> None:
        """Raise OperatorError if the rows have changed: two totals would differ by exactly the changed ones."""
        # A column that is used for the first time has no digest, so only the same file shows that it is unchanged.
        is_same_file = record.files == rows.file_digest
        if not all(
            record.columns[key] == digest if key in record.columns else is_same_file
            for key, digest in rows.column_digests.items()
        ):
            name = self._study.task.data
            what = f"[data.{name}] in node.toml" if is_same_file else f"the file {self._data.path}"
            raise OperatorError(
                f"the rows of {name} have changed since the first sum of {self._study.name}, and further sums would "
                f"reveal the change, also those of a new study; restore {what}"
                f"{' or held_out' * bool(self._data.held_out)}, or stop the study"
            )

    def _save_record(self, order: WorkOrder, record: _RowsRecord | None, rows: "TableRows") -> None:
        if record is None or rows.column_digests.keys() - record.columns.keys():
            columns = (record.columns if record else {}) | rows.column_digests
            prepare_directory(self._record_path.parent)
            content = msgspec.json.encode(_RowsRecord(order.started_at, rows.file_digest, columns))
            write_atomically(self._record_path, content)
