"""Exponential backoff: the first attempt is immediate, then intervals double up to a maximum, with no attempt limit."""

from appliance.common.ids import Monotonic
from appliance.common.timing import Backoff


def _intervals(retry: Backoff, count: int) -> list[float]:
    now, intervals = Monotonic(100.0), []
    for _ in range(count):
        assert retry.is_due(now)
        retry.record_attempt(now)
        assert not retry.is_due(now)
        intervals.append(retry.next_at - now)
        now = retry.next_at
    return intervals


def test_backoff_intervals_double_up_to_maximum() -> None:
    retry = Backoff(initial_s=3.0, max_s=30.0)
    assert _intervals(retry, 6) == [3.0, 6.0, 12.0, 24.0, 30.0, 30.0]
    assert retry.attempts == 6


def test_reset_restores_initial_interval() -> None:
    retry = Backoff(initial_s=1.0, max_s=10.0)
    _intervals(retry, 4)
    retry.reset()
    assert _intervals(retry, 2) == [1.0, 2.0]


def test_backoff_does_not_overflow_after_thousands_of_attempts() -> None:
    """2.0 ** 1024 overflows, which would crash a node that has waited eight hours for a receipt."""
    assert _intervals(Backoff(initial_s=3.0, max_s=30.0), 5000)[-1] == 30.0
