"""Reports changes of the data of a script or a Flower app, which reads its files when and how it likes."""

import contextlib
import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.data_reports import DataReport, DataState
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.work_orders import WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory
from appliance.trainer.process.dataset_record import REVISIONS_DIR, count_revisions
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.task_files import TaskFiles
from appliance.trainer.programs.package_versions import versions_to_report

_MIN_INTERVAL_S = 1.0
_MAX_INTERVAL_S = 60.0
_MAX_TIME_SHARE = 0.01
_MAGIC = b"p2pfl-node program data 1\n"

log = logging.getLogger(__name__)


class _Record(Struct, frozen=True):
    """``revision`` is the dataset's latest known revision. ``started_at`` is None if the study had not started yet."""

    started_at: float | None
    revision: int
    report: DataReport = DataReport()


_decoder = msgspec.msgpack.Decoder(_Record)


class ProgramData:
    """The data of one run of a program. Raises OperatorError.

    The program is not restarted after a change, because nothing would keep it from repeating a round on other rows.
    """

    def __init__(self, trainer_dir: Path, order: WorkOrder, watch: DatasetWatch) -> None:
        self._directory = trainer_dir
        self._study = order.study
        self._watch = watch
        self._task_files = TaskFiles(watch)
        self._path = self._record_path(order.study)
        self._next_check_at = 0.0
        self._packages: dict[str, str] = {}

        revision = self._count_revisions()
        self._record = _Record(started_at=None, revision=revision)
        if order.kind != INITIAL_MODEL:
            stored = read_or_default(self._record, self._path, _MAGIC, _decoder.decode)
            if stored.started_at in (None, order.started_at):
                self._record = stored
            self._record = replace(self._record, started_at=order.started_at)

        if revision != self._record.revision or self._record.report.needs_restart:
            self._record_change(revision, needs_restart=False)
        elif revision >= 0:
            self._save()

    def check(self) -> DataReport:
        """Look at the files. A run counts one change at most, because the program itself may keep writing them."""
        if not self._record.report.needs_restart and self._watch.refresh():
            revision = self._count_revisions()
            if revision != self._record.revision:
                log.warning("study %s: its data changed; restart the trainer to load it again", self._study.name)
                self._record_change(revision, needs_restart=True)

        state = replace(self._record.report.state, packages=self._packages)
        report = replace(self._record.report, state=state)
        if report.needs_restart:
            return report
        return replace(report, warnings=self._task_files.check())

    def has_data_of(self, earlier: Study) -> bool:
        """Return whether the data, as of the last check, is unchanged since an earlier study's program began."""
        never_run = _Record(started_at=None, revision=0)
        record = read_or_default(never_run, self._record_path(earlier), _MAGIC, _decoder.decode)
        has_revision = max(record.revision, 0) == max(self._record.revision, 0)
        return has_revision and not record.report.state.changes

    def _record_path(self, study: Study) -> Path:
        return self._directory / REVISIONS_DIR / f"{study.digest.removeprefix('sha256:')}+program"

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

    def _count_revisions(self) -> int:
        """Return the dataset's revision, or -1 if it has neither files nor links."""
        if not self._watch.snapshot.files and not self._watch.data.links:
            return -1
        name = self._study.task.data
        return count_revisions(self._directory, name, self._watch.datasets.get(name, Data()), self._watch.snapshot)

    def _record_change(self, revision: int, *, needs_restart: bool) -> None:
        """The validation set may change both with the files and at the program's next start."""
        previous = self._record.report.state
        changes = previous.changes
        if revision != self._record.revision:
            changes += 1

        state = DataState(changes=changes, validation_changes=previous.validation_changes + 1)
        report = DataReport(state=state, needs_restart=needs_restart)
        self._record = replace(self._record, revision=revision, report=report)
        self._save()

    def _save(self) -> None:
        prepare_directory(self._path.parent)
        write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(self._record))


def program_record_version(path: Path) -> tuple[float, ...]:
    """Return a value that grows with each change in a program's record; empty if it is damaged. Raises StateError."""
    record = read_or_default(None, path, _MAGIC, _decoder.decode)
    if record is None:
        return ()
    return record.revision, record.started_at or 0.0, record.report.state.validation_changes
