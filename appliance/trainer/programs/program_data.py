"""Notices and reports changes of the data of a script or a Flower app, which reads its files when and how it likes."""

import contextlib
import logging
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.clock import system_clock, wall_clock
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.data_reports import DataReport, DataState
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.privacy_unit import find_script_unit
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.data_check import DATA_CHECK_VARIABLE
from appliance.site.work_orders import SiteInfo, WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, state_errors
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer.process.dataset_record import REVISIONS_DIR, ProgramRevisions, count_revisions
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.programs.package_versions import versions_to_report
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.program_files import ProgramFiles
from appliance.trainer.programs.repeated_changes import RepeatedChanges
from appliance.trainer.programs.site_customization import WRITE_LOG_VARIABLE
from appliance.trainer.programs.stale_files import list_workspace
from appliance.trainer.programs.write_log import WriteLogs, Writes

_MIN_INTERVAL_S = 1.0
_MAX_INTERVAL_S = 60.0
_MAX_TIME_SHARE = 0.01
_MAGIC = b"p2pfl-node program data 1\n"

log = logging.getLogger(__name__)


class _Record(Struct, frozen=True):
    """``revision`` is the dataset's latest known revision. ``started_at`` is None if the study had not started yet.

    ``changed_at`` is the wall time at which the latest change was recorded; 0 if there was none.
    """

    started_at: float | None
    revision: int
    report: DataReport = DataReport()
    changed_at: float = 0.0


_decoder = msgspec.msgpack.Decoder(_Record)


class ProgramData:
    """The data of one run of a program. Raises OperatorError.

    A script that keeps its state asks for a check before each work, and is restarted if its data has changed. Any other
    program would lose its state, so its site is only told.
    """

    def __init__(
        self,
        trainer_dir: Path,
        order: WorkOrder,
        watch: DatasetWatch,
        *,
        skipped: Collection[Path] = (),
        repeated: RepeatedChanges | None = None,
        is_read_only: bool = False,
    ) -> None:
        """
        Args:
            skipped: directories that hold no data.
            repeated: outlasts the runs of the study's program.
            is_read_only: whether to leave the study's record as it is, because this run does not train the study.
        """
        self._directory = trainer_dir
        self._study = order.study
        self._watch = watch
        self._path = self._record_path(order.study)
        is_amendment_trial = order.kind == INITIAL_MODEL and bool(order.study.amends)
        self._is_read_only = is_read_only or is_amendment_trial
        self._next_check_at = 0.0
        self._packages: dict[str, str] = {}
        self._program: Program | None = None
        self._write_logs: WriteLogs | None = None
        self._claims_before_start = 0
        self._is_restarted = False
        self._answered_checks = 0

        name = order.study.task.data
        revisions = ProgramRevisions(trainer_dir, name, count_revisions(trainer_dir, name, watch.data, watch.snapshot))
        self._files = ProgramFiles(revisions, watch.data, skipped, repeated or RepeatedChanges())
        revision = self._files.revision
        self._record = _Record(started_at=None, revision=revision)
        if order.kind != INITIAL_MODEL:
            stored = read_or_default(self._record, self._path, _MAGIC, _decoder.decode)
            if stored.started_at in (None, order.started_at):
                self._record = stored
            self._record = replace(self._record, started_at=order.started_at)

        self.has_changed_since_last_run = revision != self._record.revision or self._record.report.needs_restart
        if self.has_changed_since_last_run:
            self._record_change(revision, needs_restart=False)
        elif revision >= 0:
            self._save()

    def follow(self, program: Program, *, claims: int, is_restarted: bool) -> None:
        """Let a program that has yet to start note its writes, and ask for checks.

        Args:
            claims: the present ``SiteInfo.claims``.
            is_restarted: whether the previous run has ended because the data changed.
        """
        self._claims_before_start = claims
        self._is_restarted = is_restarted
        self._program = program
        if self._files.roots:
            self._write_logs = WriteLogs(program.scratch)
            program.variables[WRITE_LOG_VARIABLE] = self._describe_log(program, self._write_logs)
            program.variables[DATA_CHECK_VARIABLE] = str(_request_path(program).absolute())

    def _describe_log(self, program: Program, logs: WriteLogs) -> str:
        if not self._record.changed_at:
            return logs.describe(self._files.roots, stale={})

        workspace = workspace_path(self._directory, self._study)
        workspace_files = list_workspace(workspace, program.bundled_files)
        stale = self._files.find_stale_files(workspace_files, self._record.changed_at)
        roots = [*self._files.roots, workspace]  # a script may remove an old checkpoint itself
        with state_errors("write", program.scratch):
            return logs.describe(roots, stale.identities())

    def on_site_info(self, info: SiteInfo) -> None:
        has_taken_work = info.claims != self._claims_before_start
        if has_taken_work and self._files.is_starting:
            self.look()
            self._files.is_starting = False

    @property
    def revision(self) -> int:
        """How often the data has changed, as of the last look."""
        return self._files.revision

    @property
    def is_stale(self) -> bool:
        """Whether the data has changed since the program's start, as of the last look."""
        return self._files.revision != self._record.revision or self._record.report.needs_restart

    @property
    def is_check_requested(self) -> bool:
        return self._program is not None and _request_path(self._program).exists()

    def answer_check(self, *, sees_new_dataset: bool = False) -> bool:
        """Let the script that waits for a check continue, or else return True: it must be restarted.

        A script that was restarted for a change does one work in any case, so that steady changes stall nothing.
        """
        is_first = not self._answered_checks
        self._answered_checks += 1
        self.look()
        self._files.end_work(is_start_up=is_first)
        if is_first:
            self._next_check_at = 0.0  # the first result must carry the warnings of the start-up

        if (self.is_stale or sees_new_dataset) and not (is_first and self._is_restarted):
            changed = self._describe_change() if self.is_stale else "another dataset"
            log.info("study %s: restarting its script, because %s changed", self._study.name, changed)
            return True
        if self._program is not None:
            _request_path(self._program).unlink(missing_ok=True)
        return False

    def look(self) -> None:
        """Compare the files with those of the last look."""
        data = self._watch.data
        with contextlib.suppress(OperatorError):  # node.toml is unusable
            data = self._watch.read_data()
        with contextlib.suppress(OSError):  # a file has just vanished, which the next look shows
            self._files.look(data, self._read_writes)

    def _read_writes(self) -> Writes:
        if self._program is None or self._write_logs is None:
            return Writes()

        writes = self._write_logs.read()
        writes.opened |= self._program.find_writable_files()
        return writes

    def _describe_change(self) -> str:
        return escape_unprintable(self._files.changed_file) or "its data"

    def check(self) -> DataReport:
        """Look at the files, and return the report. A run counts one change at most.

        The change of a script that asks for checks counts from its restart, because it finishes its work first.
        """
        self.look()
        if self.is_stale and not self._answered_checks and not self._record.report.needs_restart:
            log.warning(
                "study %s: %s changed, and its program may use old rows", self._study.name, self._describe_change()
            )
            self._record_change(self._files.revision, needs_restart=True)

        report = self._record.report
        warnings = self._files.find_warnings()
        if report.needs_restart and self._files.changed_file:
            warnings.append(f"{self._describe_change()} has changed.")
        state = replace(report.state, packages=self._packages)
        if self._study.is_private_script:  # the ledger allows no round with another unit than its first
            state = replace(state, privacy_unit=find_script_unit(self._watch.data) or "row")
        return replace(report, state=state, warnings=warnings)

    def has_data_of(self, earlier: Study) -> bool:
        """Return whether the data, as of the last check, is unchanged since an earlier study's program began."""
        never_run = _Record(started_at=None, revision=0)
        record = read_or_default(never_run, self._record_path(earlier), _MAGIC, _decoder.decode)
        has_revision = max(record.revision, 0) == max(self._files.revision, 0)
        return has_revision and not record.report.state.changes

    def _record_path(self, study: Study) -> Path:
        return self._directory / REVISIONS_DIR / f"{study.first_digest.removeprefix('sha256:')}+program"

    def report_packages(self, site: Site, versions: Mapping[str, str]) -> None:
        """Add the program's versions to the reports. The node gets them at once, since a round may be short."""
        self._packages = versions_to_report(self._study.task, versions)
        if self._packages:
            self._next_check_at = 0.0
            self.report(site)

    def report(self, site: Site) -> None:
        """Check the files and tell the node, if that is due. It is repeated, because the node may have restarted."""
        began_at = system_clock()
        if began_at < self._next_check_at:
            return

        # A file may have just vanished, node.toml may be unusable, or the node is down.
        with contextlib.suppress(OperatorError, OSError):
            site.ask("PUT", f"/v1/programs/{self._study.digest}/data", msgspec.json.encode(self.check()))

        interval_s = (system_clock() - began_at) / _MAX_TIME_SHARE
        self._next_check_at = began_at + min(max(interval_s, _MIN_INTERVAL_S), _MAX_INTERVAL_S)

    def _record_change(self, revision: int, *, needs_restart: bool) -> None:
        """The validation set may change both with the files and at the program's next start."""
        previous = self._record.report.state
        changes = previous.changes
        if revision != self._record.revision:
            changes += 1

        state = DataState(changes=changes, validation_changes=previous.validation_changes + 1)
        report = DataReport(state=state, needs_restart=needs_restart)
        self._record = replace(self._record, revision=revision, report=report, changed_at=wall_clock().timestamp())
        self._save()

    def _save(self) -> None:
        if self._is_read_only:  # the record belongs to the run that trains
            return
        prepare_directory(self._path.parent)
        write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(self._record))


def _request_path(program: Program) -> Path:
    return program.scratch / "data-check"


def program_record_version(path: Path) -> tuple[float, ...]:
    """Return a value that grows with each change in a program's record; empty if it is damaged. Raises StateError."""
    record = read_or_default(None, path, _MAGIC, _decoder.decode)
    if record is None:
        return ()
    return record.revision, record.started_at or 0.0, record.report.state.validation_changes
