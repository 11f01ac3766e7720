"""Time as an argument: cores get a ``Monotonic``; only shells own a clock."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Protocol

from appliance.common.ids import Monotonic

WallClock = Callable[[], datetime]
"""Returns the time of day with its time zone: for people and certificates, never to measure time (invariant 10)."""


class Clock(Protocol):
    """Monotonic seconds (invariant 10)."""

    def __call__(self) -> Monotonic:
        """Return now; never falls."""


def system_clock() -> Monotonic:
    """Return the operating system's monotonic time."""
    return Monotonic(time.monotonic())


def wall_clock() -> datetime:
    """Return the machine's time of day."""
    return datetime.now(UTC)
