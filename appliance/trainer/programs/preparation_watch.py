"""Limits the wait for a program's initial model, during which its site trains no other study."""

from appliance.common.errors import OperatorError
from appliance.protocol.settings import MIN_PREPARATION_LIMIT_S, Rounds


class PreparationWatch:
    """Watches one run of a program. Like a round, it waits for longer than a deadline only while the work advances."""

    def __init__(self, rounds: Rounds, now: float) -> None:
        self._limit_s = rounds.preparation_limit_s
        self._stall_limit_s = max(MIN_PREPARATION_LIMIT_S, rounds.deadline_s)
        self._started_at = now
        self._advanced_at = now
        self._advances = 0

    def check(self, advances: int, now: float) -> None:
        """Raise OperatorError if the preparation has failed."""
        if advances != self._advances:
            self._advances = advances
            self._advanced_at = now

        if now > self._started_at + self._limit_s:
            raise OperatorError(f"the program has no initial model after {self._limit_s:g} s")
        if now > self._advanced_at + self._stall_limit_s:
            raise OperatorError(
                f"the program has no initial model, and has not advanced for {self._stall_limit_s:g} s. "
                "If it needs longer, raise rounds.deadline_s"
            )
