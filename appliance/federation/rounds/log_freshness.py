"""Tells whether this node has applied all that the leader had applied a short time ago."""

import math

from appliance.common.ids import Monotonic
from appliance.protocol.site_work import LeaderState

MAX_AGE_S = 15.0


class LogFreshness:
    """Follows the leader's reports. Sans-I/O.

    Attributes:
        applied_index: the last entry that this node has applied.
        was_ever_current: whether the log has been current since this node started.
    """

    def __init__(self) -> None:
        self.applied_index = 0
        self.was_ever_current = False
        self._current_at = -math.inf
        self._target: tuple[int, Monotonic] | None = None
        """The oldest index of the leader that this node has not reached, and when it learned of that index."""

    def on_leader_changed(self) -> None:
        self._current_at = -math.inf
        self._target = None

    def on_leader_state(self, state: LeaderState, received_at: Monotonic) -> None:
        """Record the current leader's report. An earlier target stays, or a slow follower would never reach one."""
        self._reach_target()
        if self._target is None or state.applied_index <= self._target[0]:
            self._target = state.applied_index, received_at

    def is_current(self, now: Monotonic) -> bool:
        self._reach_target()
        return now < self._current_at + MAX_AGE_S

    def _reach_target(self) -> None:
        if self._target is None:
            return
        index, received_at = self._target
        if self.applied_index >= index:
            self._current_at = received_at
            self._target = None
            self.was_ever_current = True
