"""Decides whether this node may train now, by the machine's local time."""

from collections.abc import Callable
from datetime import datetime, timedelta

from appliance.common.ids import Monotonic
from appliance.common.training_hours import MINUTES_PER_DAY, Hours, format_start_time
from appliance.federation.rounds.participant_state import OutsideTrainingHours

LocalTime = Callable[[], datetime]
"""Returns the machine's local time as a naive datetime."""


class TrainingHours:
    """Checks the configured training hours against the local time.

    The clock is read on every call and never used to measure elapsed time, so clock adjustments and daylight saving
    time take effect immediately.
    """

    def __init__(self, hours: tuple[str, ...], local_time: LocalTime = datetime.now) -> None:
        """``hours``: the value of ``trainer.hours``, already validated with the configuration."""
        self._local_time = local_time
        self.set(hours)

    def set(self, hours: tuple[str, ...]) -> None:
        """Replace the training hours."""
        self._hours = Hours(hours)

    def blocked_until(self, now: Monotonic) -> OutsideTrainingHours | None:
        """Return the end of the current no-training period; None if training is allowed now."""
        local = self._local_time()
        minute_of_week = local.weekday() * MINUTES_PER_DAY + local.hour * 60 + local.minute
        if self._hours.is_open(minute_of_week):
            return None

        wait_minutes = self._hours.opens_in(minute_of_week)
        opens_at = local.replace(second=0, microsecond=0) + timedelta(minutes=wait_minutes)
        # timestamp() accounts for daylight saving time: the real wait may differ from the local difference by an hour.
        return OutsideTrainingHours(
            next_start=format_start_time(minute_of_week, wait_minutes),
            until=Monotonic(now + opens_at.timestamp() - local.timestamp()),
        )
