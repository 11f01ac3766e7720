"""What the trainer has reported on the scripts that it runs. Only this site's views show it."""

from typing import NamedTuple

from appliance.common.clock import Clock
from appliance.common.ids import Digest
from appliance.site.work_orders import ScriptReport

SILENCE_TIMEOUT_S = 30.0
"""The trainer repeats its report while a script runs. After this time without one, the trainer has ended."""
_MAX_REPORTS = 100
_LOST = ScriptReport(state="failed", text="was killed before its end, because the trainer has ended.")


class _Received(NamedTuple):
    report: ScriptReport
    at: float


class ScriptReports:
    """The latest report for each study, by its digest."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._received: dict[Digest, _Received] = {}

    def put(self, study: Digest, report: ScriptReport) -> bool:
        """Store a report, and return whether its state is new."""
        previous = self._received.pop(study, None)
        self._received[study] = _Received(report, self._clock())
        if len(self._received) > _MAX_REPORTS:
            oldest = next(iter(self._received))
            del self._received[oldest]
        return previous is None or previous.report.state != report.state

    def latest(self) -> dict[Digest, ScriptReport]:
        """Return the reports. A script on which the trainer has fallen silent counts as failed."""
        return {study: self._interpret(received) for study, received in self._received.items()}

    def get(self, study: Digest) -> ScriptReport | None:
        """Return one study's report, as ``latest`` does; None if it has none."""
        received = self._received.get(study)
        return None if received is None else self._interpret(received)

    def _interpret(self, received: _Received) -> ScriptReport:
        is_running = received.report.state in ("running", "finishing")
        if is_running and self._clock() > received.at + SILENCE_TIMEOUT_S:
            return _LOST
        return received.report
