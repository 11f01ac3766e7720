"""Parses and evaluates training hours: weekly windows of local wall-clock time."""

import re
from dataclasses import dataclass

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
MINUTES_PER_DAY = 24 * 60
MINUTES_PER_WEEK = 7 * MINUTES_PER_DAY
FORMAT_HINT = 'must look like "22:00-06:00" (each day), "Sat 00:00-24:00" or "Mon-Fri 20:00-06:00"'

_WINDOW = re.compile(
    rf"(?:(?P<first>{'|'.join(DAYS)})(?:-(?P<last>{'|'.join(DAYS)}))? )?"
    r"(?P<begin>([01]\d|2[0-3]):[0-5]\d)-(?P<end>([01]\d|2[0-3]):[0-5]\d|24:00)"
)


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
        """Parse the windows. Raises ValueError, which describes the allowed format, if one is invalid."""
        self._windows = [window for text in texts for window in _parse_windows(text)]

    def is_open(self, minute: int) -> bool:
        """Return whether a minute of the week is within a window."""
        return not self._windows or any(
            (minute - window.begin) % MINUTES_PER_WEEK < window.length for window in self._windows
        )

    def opens_in(self, minute: int) -> int:
        """Return the wall-clock minutes from ``minute`` to the start of the next window."""
        return min(((window.begin - minute) % MINUTES_PER_WEEK for window in self._windows), default=0)


def format_start_time(minute: int, wait: int) -> str:
    """Format the time ``wait`` minutes after ``minute``: "22:00" within the next 24 hours, otherwise "Sat 22:00"."""
    day, rest = divmod((minute + wait) % MINUTES_PER_WEEK, MINUTES_PER_DAY)
    time = f"{rest // 60:02}:{rest % 60:02}"
    return time if wait < MINUTES_PER_DAY else f"{DAYS[day]} {time}"


def _parse_windows(text: str) -> list[Window]:
    match = _WINDOW.fullmatch(text)
    if match is None:
        raise ValueError(f'"{text}" {FORMAT_HINT}')
    begin, end = _parse_minutes(match["begin"]), _parse_minutes(match["end"])
    if begin == end:
        raise ValueError(f'"{text}" has the same start and end; for the whole day, use "00:00-24:00"')
    length = (end - begin) % MINUTES_PER_DAY or MINUTES_PER_DAY
    return [Window(day * MINUTES_PER_DAY + begin, length) for day in _parse_days(match["first"], match["last"])]


def _parse_days(first: str | None, last: str | None) -> list[int]:
    """Return the days on which a window starts: all, one, or a range, which may wrap around the end of the week."""
    if first is None:
        return list(range(7))
    begin, end = DAYS.index(first), DAYS.index(last or first)
    return [day % 7 for day in range(begin, begin + (end - begin) % 7 + 1)]


def _parse_minutes(time: str) -> int:
    hours, minutes = time.split(":")
    return int(hours) * 60 + int(minutes)
