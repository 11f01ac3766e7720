"""Asking again: at once, then at doubling intervals up to a bound, for ever."""

from appliance.common.ids import Monotonic
from appliance.rounds.timing import Backoff


def _intervals(retry: Backoff, count: int) -> list[float]:
    now, intervals = Monotonic(100.0), []
    for _ in range(count):
        assert retry.is_due(now)
        retry.record_attempt(now)
        assert not retry.is_due(now)
        intervals.append(retry.next_at - now)
        now = retry.next_at
    return intervals


def test_intervals_double_up_to_a_bound() -> None:
    retry = Backoff(initial_s=3.0, max_s=30.0)
    assert _intervals(retry, 6) == [3.0, 6.0, 12.0, 24.0, 30.0, 30.0]
    assert retry.attempts == 6


def test_reset_begins_anew() -> None:
    retry = Backoff(initial_s=1.0, max_s=10.0)
    _intervals(retry, 4)
    retry.reset()
    assert _intervals(retry, 2) == [1.0, 2.0]


def test_thousands_of_tries_are_no_harm() -> None:
    """2.0 ** 1024 overflows: a node that waited eight hours for a receipt would have ended."""
    assert _intervals(Backoff(initial_s=3.0, max_s=30.0), 5000)[-1] == 30.0
