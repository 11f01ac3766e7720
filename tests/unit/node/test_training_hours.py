"""``TrainingHours``: windows in wall-clock time, including clock changes and daylight saving time (DST)."""

import time
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from appliance.common.ids import Monotonic
from appliance.federation.rounds.participant_state import OutsideTrainingHours
from appliance.node.training_hours import TrainingHours

NOW = Monotonic(5000.0)


class FakeWallClock:
    """A wall clock that the test sets."""

    def __init__(self, text: str) -> None:
        self.now = datetime.fromisoformat(text)

    def __call__(self) -> datetime:
        return self.now


@pytest.fixture
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Use Berlin's time zone, where DST lasts from March 29 to October 25 in 2026."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def test_window_opens_and_closes_as_time_passes() -> None:
    wall = FakeWallClock("2026-06-03 21:59:30")  # a Wednesday
    hours = TrainingHours(("22:00-06:00",), wall)
    assert hours.blocked_until(NOW) == OutsideTrainingHours("22:00", Monotonic(NOW + 30.0))
    wall.now += timedelta(seconds=30)
    assert hours.blocked_until(NOW) is None
    wall.now += timedelta(hours=8)
    assert hours.blocked_until(NOW) == OutsideTrainingHours("22:00", Monotonic(NOW + 16 * 3600))


def test_next_window_can_be_days_ahead() -> None:
    assert TrainingHours(("Sat 00:00-24:00",), FakeWallClock("2026-06-03 12:00")).blocked_until(
        NOW
    ) == OutsideTrainingHours("Sat 00:00", Monotonic(NOW + 60 * 3600))


def test_changed_hours_and_changed_clock_apply_immediately() -> None:
    wall = FakeWallClock("2026-06-03 12:00")
    hours = TrainingHours((), wall)
    assert hours.blocked_until(NOW) is None
    hours.set(("22:00-06:00",))
    assert hours.blocked_until(NOW) is not None
    wall.now = datetime.fromisoformat("2026-06-02 23:00")
    assert hours.blocked_until(NOW) is None


@pytest.mark.usefixtures("berlin")
@pytest.mark.parametrize(("evening", "hours_left"), [("2026-03-28", 5), ("2026-06-03", 6), ("2026-10-24", 7)])
def test_time_until_next_window_accounts_for_dst(evening: str, hours_left: int) -> None:
    closed = TrainingHours(("05:00-06:00",), FakeWallClock(f"{evening} 23:00")).blocked_until(NOW)
    assert closed == OutsideTrainingHours("05:00", Monotonic(NOW + hours_left * 3600))


@pytest.mark.usefixtures("berlin")
@pytest.mark.parametrize(("night", "open_hours"), [("2026-03-28", 7), ("2026-06-03", 8), ("2026-10-24", 9)])
def test_window_length_changes_by_one_hour_at_dst_transition(night: str, open_hours: int) -> None:
    begin = datetime.fromisoformat(f"{night} 18:00").timestamp()
    walls = [datetime.fromtimestamp(begin + 600 * step) for step in range(6 * 20)]
    hours = TrainingHours(("22:00-06:00",))
    opened = 0
    for wall in walls:
        hours._local_time = lambda wall=wall: wall  # type: ignore[misc]
        opened += hours.blocked_until(NOW) is None
    assert opened == 6 * open_hours
