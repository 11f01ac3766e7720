"""Results as TensorBoard event files."""

import os
import time
from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.summary.writer.record_writer import RecordWriter

from appliance.common.errors import OperatorError
from appliance.protocol.guarantee import with_note
from appliance.sdk.tracking.results import EPSILON_VALUES, Result
from appliance.sdk.views.studies import StudyDetails

_FILE_PREFIX = "events.out.tfevents."
_STARTED_NS = time.time_ns()


class TensorBoardRuns:
    """One run for a study's pooled results, and a run inside it for each site, so that their curves share a chart.

    Attributes:
        location: the study's directory. Its name has the start time, because a study's name can be reused.
    """

    def __init__(self, log_dir: Path, details: StudyDetails) -> None:
        started_at = datetime.fromtimestamp(details.at, UTC)
        self._directory = log_dir / f"{details.study.name}_{started_at:%Y%m%d-%H%M%S}"
        self.location = str(self._directory)
        self._written: dict[Path, set[tuple[str, int]]] = {}

    def update(self, _: StudyDetails, results: Iterable[Result]) -> None:
        """Append the values that the runs lack. Raises OperatorError."""
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            events = self._take_new_events(results)
            for run, batch in events.items():
                _append(run, batch)
        except OSError as error:
            raise OperatorError(f"{self._directory} can't be written ({error.strerror})") from None

    def _take_new_events(self, results: Iterable[Result]) -> dict[Path, list[Event]]:
        """Return the events that each run lacks, and mark their values as written."""
        events: dict[Path, list[Event]] = defaultdict(list)
        for entry, round_, site, values in results:
            if round_ is None:
                continue

            run = self._directory / site if site else self._directory
            if run not in self._written:
                self._written[run] = _read_written(run)
            written = self._written[run]
            new_names = [name for name in values if (name, round_) not in written]
            written.update((name, round_) for name in new_names)

            if new_names:
                scalars = [_scalar(name, values[name], entry.epsilon_note) for name in new_names]
                event = Event(wall_time=entry.committed_at, step=round_, summary=Summary(value=scalars))
                events[run].append(event)
        return events


def _read_written(run: Path) -> set[tuple[str, int]]:
    """Return the tag and the step of each value in a run's event files."""
    written = set()
    for file in _files(run):
        for event in LegacyEventFileLoader(str(file)).Load():
            for value in event.summary.value:
                written.add((value.tag, event.step))
    return written


def _scalar(name: str, value: float, epsilon_note: str) -> Summary.Value:
    scalar = Summary.Value(tag=name, simple_value=value)
    if epsilon_note and name in EPSILON_VALUES:
        scalar.metadata.display_name = with_note(name, epsilon_note)
        scalar.metadata.summary_description = epsilon_note
    return scalar


def _files(run: Path) -> list[Path]:
    return sorted(run.glob(f"{_FILE_PREFIX}*"))


def _append(run: Path, events: list[Event]) -> None:
    # Each process has its own file: an earlier one may end in a partial record. The library's EventFileWriter writes on
    # a thread, and would hang on a full disk.
    run.mkdir(exist_ok=True)
    path = run / f"{_FILE_PREFIX}{_STARTED_NS}.{os.getpid()}"
    with path.open("ab") as file:
        writer = RecordWriter(file)
        is_empty = file.tell() == 0
        if is_empty:
            header = Event(wall_time=time.time(), file_version="brain.Event:2")
            writer.write(header.SerializeToString())
        for event in events:
            writer.write(event.SerializeToString())
