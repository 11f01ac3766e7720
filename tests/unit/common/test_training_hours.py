"""Parsing and evaluation of weekly training windows."""

import pytest

from appliance.common.training_hours import DAYS, MINUTES_PER_DAY, MINUTES_PER_WEEK, Hours, format_start_time


def minute_of_week(text: str) -> int:
    """Return the minute of the week that a text such as "Sat 22:00" names."""
    day, time = text.split()
    hours, minutes = map(int, time.split(":"))
    return DAYS.index(day) * MINUTES_PER_DAY + 60 * hours + minutes


@pytest.mark.parametrize(
    ("window", "inside", "outside"),
    [
        ("08:00-17:30", ["Mon 08:00", "Sun 17:29"], ["Mon 07:59", "Sun 17:30"]),
        ("22:00-06:00", ["Mon 22:00", "Tue 05:59", "Mon 00:00", "Sun 23:59"], ["Mon 06:00", "Sun 21:59"]),
        ("Sat 00:00-24:00", ["Sat 00:00", "Sat 23:59"], ["Fri 23:59", "Sun 00:00"]),
        ("Sun 22:00-06:00", ["Sun 22:00", "Mon 05:59"], ["Sun 05:00", "Mon 06:00", "Mon 22:00"]),
        ("Mon-Fri 20:00-24:00", ["Mon 20:00", "Fri 23:59"], ["Sat 00:00", "Sat 20:00", "Sun 23:00"]),
        ("Sat-Mon 10:00-11:00", ["Sat 10:00", "Sun 10:30", "Mon 10:59"], ["Tue 10:00", "Fri 10:00"]),
        ("Tue-Tue 10:00-11:00", ["Tue 10:00"], ["Mon 10:00", "Wed 10:00"]),
        ("00:00-24:00", ["Mon 00:00", "Sun 23:59"], []),
    ],
)
def test_window_is_open_only_within_its_hours(window: str, inside: list[str], outside: list[str]) -> None:
    hours = Hours((window,))
    assert [text for text in inside if not hours.is_open(minute_of_week(text))] == []
    assert [text for text in outside if hours.is_open(minute_of_week(text))] == []


def test_no_windows_means_always_open_and_several_mean_union() -> None:
    assert all(Hours(()).is_open(minute) for minute in range(MINUTES_PER_WEEK))
    hours = Hours(("22:00-06:00", "Sat-Sun 00:00-24:00"))
    assert [hours.is_open(minute_of_week(text)) for text in ("Fri 12:00", "Sat 12:00", "Mon 05:00", "Mon 06:00")] == [
        *(False, True, True, False),
    ]


@pytest.mark.slow
def test_opens_in_returns_minutes_until_first_open_minute() -> None:
    hours = Hours(("Mon-Fri 22:15-06:00", "Sun 09:00-10:00"))
    for minute in range(0, MINUTES_PER_WEEK, 7):
        if not hours.is_open(minute):
            wait = hours.opens_in(minute)
            assert hours.is_open((minute + wait) % MINUTES_PER_WEEK)
            assert not any(hours.is_open((minute + step) % MINUTES_PER_WEEK) for step in range(wait))


def test_start_time_includes_weekday_only_if_a_day_or_more_away() -> None:
    assert format_start_time(minute_of_week("Mon 12:00"), 600) == "22:00"
    assert format_start_time(minute_of_week("Sun 23:00"), 90) == "00:30"
    assert format_start_time(minute_of_week("Mon 12:00"), MINUTES_PER_DAY) == "Tue 12:00"
    assert format_start_time(minute_of_week("Sat 12:00"), 3 * MINUTES_PER_DAY) == "Tue 12:00"


@pytest.mark.parametrize(
    "text",
    [
        *("", "always", "22:00", "22-06", "24:00-06:00", "22:00-25:00", "22:60-06:00", "9:00-10:00", "22:00 - 06:00"),
        *("sat 00:00-24:00", "Samstag 00:00-24:00", "Sat,Sun 00:00-24:00", "Sat- 00:00-24:00", "Sat", "00:00-24:01"),
        "22:00-06:00\n",
    ],
)
def test_malformed_window_is_rejected_with_example(text: str) -> None:
    with pytest.raises(ValueError, match='must look like "22:00-06:00"'):
        Hours(("08:00-09:00", text))


def test_window_with_equal_start_and_end_is_rejected() -> None:
    with pytest.raises(ValueError, match=r'whole day.*"00:00-24:00"'):
        Hours(("06:00-06:00",))
