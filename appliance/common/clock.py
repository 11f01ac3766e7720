"""Injectable clocks. Sans-I/O cores take the time as an argument; only I/O adapters read a clock."""

import time
from collections.abc import Callable
from datetime import UTC, datetime

from appliance.common.ids import Monotonic

WallClock = Callable[[], datetime]
"""Returns timezone-aware wall time, for display and certificates. It can jump, so never measure durations with it."""

Clock = Callable[[], Monotonic]
"""A monotonic clock, in seconds. Timeouts use it, so that adjusting the system time does not affect them."""


def system_clock() -> Monotonic:
    """Return the operating system's monotonic time."""
    return Monotonic(time.monotonic())


def wall_clock() -> datetime:
    """Return the current wall time in UTC."""
    return datetime.now(UTC)
