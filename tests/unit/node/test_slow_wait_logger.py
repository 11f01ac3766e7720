"""A long wait is said: soon after it began, then ever more rarely, never more than ten minutes apart."""

import itertools

from appliance.common.ids import Monotonic
from appliance.node.monitoring.log_events import MAX_LOG_INTERVAL_S, SLOW_WAIT_MARGIN_S, SlowWaitLogger
from appliance.node.monitoring.status import Component
from appliance.rounds.actions import WaitReason

NONE_USUAL: dict[Component, float] = {"node": 0.0, "participant": 0.0, "aggregator": 0.0}
WAIT = WaitReason("waiting for a leader", Monotonic(100.0), None)


def _times(until_s: int) -> list[int]:
    patience = SlowWaitLogger()
    return [at for at in range(until_s) if patience.lines([("node", WAIT)], NONE_USUAL, Monotonic(100.0 + at))]


def test_short_waits_are_silent() -> None:
    assert _times(int(SLOW_WAIT_MARGIN_S)) == []


def test_a_wait_that_is_as_long_as_usual_is_silent() -> None:
    patience, usual = SlowWaitLogger(), {**NONE_USUAL, "participant": 60.0}
    wait = WaitReason("waiting for the next round", Monotonic(100.0), None)
    times = [at for at in range(200) if patience.lines([("participant", wait)], usual, Monotonic(100.0 + at))]
    assert times == [65, 130]


def test_lines_come_ever_more_rarely_but_never_stop() -> None:
    times = _times(4 * 3600)
    assert times[:7] == [5, 10, 20, 40, 80, 160, 320]
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert gaps == sorted(gaps)
    assert max(gaps) == MAX_LOG_INTERVAL_S


def test_a_line_says_who_why_since_and_until() -> None:
    bounded = WaitReason("waiting for updates of round 5: 2 of 5 (quorum 3)", Monotonic(100.0), Monotonic(160.0))
    [line] = SlowWaitLogger().lines([("aggregator", bounded)], NONE_USUAL, Monotonic(120.0))
    assert line == "aggregator: waiting for updates of round 5: 2 of 5 (quorum 3) (for 20 s, 40 s left)"
    [line] = SlowWaitLogger().lines([("node", WAIT)], NONE_USUAL, Monotonic(120.0))
    assert line == "node: waiting for a leader (for 20 s)"


def test_a_bound_that_is_over_is_not_negative() -> None:
    over = WaitReason("x", Monotonic(100.0), Monotonic(110.0))
    assert SlowWaitLogger().lines([("node", over)], NONE_USUAL, Monotonic(130.0)) == ["node: x (for 30 s, 0 s left)"]


def test_a_new_wait_begins_anew_while_an_old_one_goes_on() -> None:
    patience = SlowWaitLogger()
    other = WaitReason("training for round 5", Monotonic(118.0), None)
    assert len(patience.lines([("node", WAIT)], NONE_USUAL, Monotonic(118.0))) == 1
    assert patience.lines([("node", WAIT), ("participant", other)], NONE_USUAL, Monotonic(120.0)) == []
    assert patience.lines([("node", WAIT), ("participant", other)], NONE_USUAL, Monotonic(123.0)) == [
        "participant: training for round 5 (for 5 s)"
    ]


def test_what_is_not_waited_for_any_more_is_forgotten() -> None:
    """In years of waits nothing piles up."""
    patience = SlowWaitLogger()
    for begin in range(100):
        patience.lines(
            [("participant", WaitReason("x", Monotonic(float(begin)), None))], NONE_USUAL, Monotonic(begin + 1.0)
        )
    assert len(patience._due) == 1
