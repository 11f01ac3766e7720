"""Polling with a timeout and a descriptive failure message: the only way in which these tests wait."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

POLL_S = 0.1


def until(condition: Callable[[], T | None], description: str, *, within_s: float = 30.0, every_s: float = POLL_S) -> T:
    """Return the condition's first truthy value. Fail with the description after ``within_s`` seconds."""
    end = time.monotonic() + within_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() >= end:
            raise AssertionError(f"not within {within_s:g} s: {description}; last seen: {value!r}")
        time.sleep(every_s)


def pass_time(seconds: float) -> None:
    """Sleep for a fixed time, for tests that vary the timing of a fault or measure over an interval."""
    end = time.monotonic() + seconds
    until(lambda: time.monotonic() >= end, "time to pass", within_s=seconds + 60, every_s=0.002)
