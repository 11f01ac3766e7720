"""Results as TensorBoard event files."""

import itertools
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
    """One run for a study's pooled results, and one inside it for each site, so that their curves share a chart.

    Attributes:
        location: the study's directory. It has the start time, because a study's name can be reused.
    """

    def __init__(self, log_dir: Path, details: StudyDetails) -> None:
        self._directory = log_dir / f"{details.study.name}_{datetime.fromtimestamp(details.at, UTC):%Y%m%d-%H%M%S}"
        self.location = str(self._directory)
        self._written: dict[Path, set[tuple[str, int]]] = {}

    def update(self, _: StudyDetails, results: Iterable[Result]) -> None:
        """Append the values that the runs lack. Raises OperatorError."""
        events: dict[Path, list[Event]] = defaultdict(list)
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            for entry, round_, site, values in results:
                if round_ is None:
                    continue
                run = self._directory / (site or "")
                written = self._steps(run)
                new = {name: value for name, value in values.items() if (name, round_) not in written}
                written.update((name, round_) for name in new)
                if new:
                    summary = Summary(value=[_scalar(name, new[name], entry.epsilon_note) for name in new])
                    events[run].append(Event(wall_time=entry.committed_at, step=round_, summary=summary))
            for run, batch in events.items():
                _append(run, batch)
        except OSError as error:
            raise OperatorError(f"{self._directory} can't be written ({error.strerror})") from None

    def _steps(self, run: Path) -> set[tuple[str, int]]:
        if run not in self._written:
            events = (event for file in _files(run) for event in LegacyEventFileLoader(str(file)).Load())
            self._written[run] = {(value.tag, event.step) for event in events for value in event.summary.value}
        return self._written[run]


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
    with (run / f"{_FILE_PREFIX}{_STARTED_NS}.{os.getpid()}").open("ab") as file:
        header = [] if file.tell() else [Event(wall_time=time.time(), file_version="brain.Event:2")]
        writer = RecordWriter(file)
        for event in itertools.chain(header, events):
            writer.write(event.SerializeToString())
