"""``SlowWaitLogger``: logs a long wait early, then at growing intervals of at most ten minutes."""

import itertools

from appliance.common.ids import Monotonic
from appliance.federation.rounds.actions import WaitReason
from appliance.node.status.log_events import MAX_LOG_INTERVAL_S, SLOW_WAIT_MARGIN_S, SlowWaitLogger
from appliance.node.status.waits import Component

NO_USUAL_WAIT: dict[Component, float] = {"node": 0.0, "participant": 0.0, "aggregator": 0.0}
WAIT = WaitReason("waiting for a leader", Monotonic(100.0), None)


def _log_times(until_s: int) -> list[int]:
    logger = SlowWaitLogger()
    return [at for at in range(until_s) if logger.lines([("node", WAIT)], NO_USUAL_WAIT, Monotonic(100.0 + at))]


def test_short_waits_are_silent() -> None:
    assert _log_times(int(SLOW_WAIT_MARGIN_S)) == []


def test_wait_is_not_logged_within_usual_duration() -> None:
    logger, usual = SlowWaitLogger(), {**NO_USUAL_WAIT, "participant": 60.0}
    wait = WaitReason("waiting for the next round", Monotonic(100.0), None)
    times = [at for at in range(200) if logger.lines([("participant", wait)], usual, Monotonic(100.0 + at))]
    assert times == [65, 130]


def test_log_interval_grows_up_to_maximum() -> None:
    times = _log_times(4 * 3600)
    assert times[:7] == [5, 10, 20, 40, 80, 160, 320]
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert gaps == sorted(gaps)
    assert max(gaps) == MAX_LOG_INTERVAL_S


def test_line_has_component_reason_elapsed_and_remaining_time() -> None:
    bounded = WaitReason("waiting for updates of round 5: 2 of 5 (quorum 3)", Monotonic(100.0), Monotonic(160.0))
    [line] = SlowWaitLogger().lines([("aggregator", bounded)], NO_USUAL_WAIT, Monotonic(120.0))
    assert line == "aggregator: waiting for updates of round 5: 2 of 5 (quorum 3) (for 20 s, 40 s left)"
    [line] = SlowWaitLogger().lines([("node", WAIT)], NO_USUAL_WAIT, Monotonic(120.0))
    assert line == "node: waiting for a leader (for 20 s)"


def test_remaining_time_is_never_negative() -> None:
    expired = WaitReason("x", Monotonic(100.0), Monotonic(110.0))
    assert SlowWaitLogger().lines([("node", expired)], NO_USUAL_WAIT, Monotonic(130.0)) == [
        "node: x (for 30 s, 0 s left)"
    ]


def test_concurrent_waits_have_independent_schedules() -> None:
    logger = SlowWaitLogger()
    other = WaitReason("training for round 5", Monotonic(118.0), None)
    assert len(logger.lines([("node", WAIT)], NO_USUAL_WAIT, Monotonic(118.0))) == 1
    assert logger.lines([("node", WAIT), ("participant", other)], NO_USUAL_WAIT, Monotonic(120.0)) == []
    assert logger.lines([("node", WAIT), ("participant", other)], NO_USUAL_WAIT, Monotonic(123.0)) == [
        "participant: training for round 5 (for 5 s)"
    ]


def test_finished_waits_are_forgotten() -> None:
    """Memory use stays bounded on a long-running node."""
    logger = SlowWaitLogger()
    for begin in range(100):
        logger.lines(
            [("participant", WaitReason("x", Monotonic(float(begin)), None))], NO_USUAL_WAIT, Monotonic(begin + 1.0)
        )
    assert len(logger._due) == 1
