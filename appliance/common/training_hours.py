"""Parses and evaluates training hours: weekly windows of local wall-clock time."""

import re
from dataclasses import dataclass

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
MINUTES_PER_DAY = 24 * 60
MINUTES_PER_WEEK = 7 * MINUTES_PER_DAY
FORMAT_HINT = 'must look like "22:00-06:00" (each day), "Sat 00:00-24:00" or "Mon-Fri 20:00-06:00"'

_DAY = "|".join(DAYS)
_TIME = r"([01]\d|2[0-3]):[0-5]\d"
_DAY_RANGE = rf"(?P<first>{_DAY})(?:-(?P<last>{_DAY}))?"
_WINDOW = re.compile(rf"(?:{_DAY_RANGE} )?(?P<begin>{_TIME})-(?P<end>{_TIME}|24:00)")


@dataclass(frozen=True, slots=True)
class Window:
    """A start (from Monday 00:00) and a length, both in minutes. A window may wrap around the end of the week."""

    begin: int
    length: int


class Hours:
    """A weekly schedule. A schedule without windows is always open.

    Windows follow the wall clock, so a daylight saving change shortens or lengthens the window in which it occurs.
    """

    def __init__(self, texts: tuple[str, ...]) -> None:
        """Parse the windows. Raises ValueError, which describes the allowed format, if a window is invalid."""
        self._windows: list[Window] = []
        for text in texts:
            self._windows += _parse_windows(text)

    def is_open(self, minute: int) -> bool:
        """Return whether a minute of the week is within a window."""
        if not self._windows:
            return True

        for window in self._windows:
            minutes_since_begin = (minute - window.begin) % MINUTES_PER_WEEK
            if minutes_since_begin < window.length:
                return True
        return False

    def opens_in(self, minute: int) -> int:
        """Return the wall-clock minutes from ``minute`` to the start of the next window; 0 without windows."""
        waits = [(window.begin - minute) % MINUTES_PER_WEEK for window in self._windows]
        return min(waits, default=0)


def format_start_time(minute: int, wait: int) -> str:
    """Format the time ``wait`` minutes after ``minute``: "22:00" within the next 24 hours, otherwise "Sat 22:00"."""
    minute_of_week = (minute + wait) % MINUTES_PER_WEEK
    day, minute_of_day = divmod(minute_of_week, MINUTES_PER_DAY)
    hours, minutes = divmod(minute_of_day, 60)
    time = f"{hours:02}:{minutes:02}"
    return time if wait < MINUTES_PER_DAY else f"{DAYS[day]} {time}"


def _parse_windows(text: str) -> list[Window]:
    match = _WINDOW.fullmatch(text)
    if match is None:
        raise ValueError(f'"{text}" {FORMAT_HINT}')

    begin = _parse_minutes(match["begin"])
    end = _parse_minutes(match["end"])
    if begin == end:
        raise ValueError(f'"{text}" has the same start and end; for the whole day, use "00:00-24:00"')

    length = (end - begin) % MINUTES_PER_DAY
    if length == 0:  # 00:00-24:00
        length = MINUTES_PER_DAY

    days = _parse_days(match["first"], match["last"])
    return [Window(begin=day * MINUTES_PER_DAY + begin, length=length) for day in days]


def _parse_days(first: str | None, last: str | None) -> list[int]:
    """Return the days on which a window starts: all, one, or a range, which may wrap around the end of the week."""
    if first is None:
        return list(range(7))

    begin = DAYS.index(first)
    end = DAYS.index(last or first)
    day_count = (end - begin) % 7 + 1
    return [(begin + offset) % 7 for offset in range(day_count)]


def _parse_minutes(time: str) -> int:
    hours, minutes = time.split(":")
    return int(hours) * 60 + int(minutes)
