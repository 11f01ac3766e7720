"""Finds out whether a member runs twice: somebody copied its folder to another machine. Pure: time is an argument.

Each start of a node has a random number, which is never shown again after the next start. Two processes with the same
key replace each other's connections, so their numbers take turns.
"""

from collections import deque

from appliance.words.ids import Monotonic

WITHIN_S = 60.0
RETURNS = 3
"""How many returns to an earlier number within that time show that a member runs twice."""
_REMEMBERED = 8


class DuplicateNodeDetector:
    """Whether one member runs twice."""

    def __init__(self) -> None:
        self._starts: deque[bytes] = deque(maxlen=_REMEMBERED)
        self._latest = b""
        self._returns: deque[Monotonic] = deque(maxlen=RETURNS)

    def heard(self, start: bytes, now: Monotonic) -> bool:
        """The member has met this node; tell whether it has started since, as far as is remembered."""
        is_new = start not in self._starts
        if is_new:
            self._starts.append(start)
        elif start != self._latest:
            self._returns.append(now)
        self._latest = start
        return is_new

    def run_twice(self, now: Monotonic) -> bool:
        """Tell whether two processes have met this node lately."""
        return len(self._returns) == RETURNS and now - self._returns[0] < WITHIN_S
