"""How long a program may go without an advance, which follows from its own gaps between advances. It does no I/O."""

from msgspec import Struct
from msgspec.structs import replace

from appliance.site.work_orders import ProgramAdvance

MIN_LIMIT_S = 3.0
MAX_BASE_LIMIT_S = 300.0
SHARE_OF_DEADLINE = 1 / 3
"""The rest of the deadline remains for the restart."""
WARM_UP_DEADLINES = 10
MIN_WARM_UP_S = 120.0
GAP_FACTOR = 4
LONG_GAP_FACTOR = 10
"""For a gap that has exceeded the limit. Waits that long, as for a batch job, vary more than computations do."""


class LearnedLimits(Struct, frozen=True):
    """What a study's program has shown at this site. It outlasts the program and the trainer.

    Attributes:
        gap_s: the limit that the gaps between its advances call for.
        warm_up_s: the same for the gaps before a process's first step, which include loading and compiling.
        is_restarted: whether it was restarted, and has not got through a round since. It may only have waited, so it
            is not restarted again.
    """

    gap_s: float = 0.0
    warm_up_s: float = 0.0
    is_restarted: bool = False


class Pace:
    """The pace of one run of a program.

    Attributes:
        gap_s: the time since the latest advance, as far as the program had work.
        base_limit_s: the limit for a program whose gaps are all short.
    """

    def __init__(self, deadline_s: float, learned: LearnedLimits) -> None:
        self.learned = learned
        self.gap_s = 0.0
        self.base_limit_s = min(max(deadline_s * SHARE_OF_DEADLINE, MIN_LIMIT_S), MAX_BASE_LIMIT_S)
        self._deadline_s = deadline_s
        self._is_starting = True
        self._has_trained = False
        self._passed_rounds = 0
        self._warm_up_gap_s = 0.0

    @property
    def limit_s(self) -> float:
        """The gap after which the program counts as hung."""
        limits = [self.base_limit_s, self.learned.gap_s]
        if self._is_warming_up:
            limits += [WARM_UP_DEADLINES * self._deadline_s, MIN_WARM_UP_S, self.learned.warm_up_s]
        if self._passed_rounds == 0:
            limits.append(self._deadline_s)  # the code at the end of a round has yet to run
        if self._passed_rounds <= 1:
            limits.append(GAP_FACTOR * self._warm_up_gap_s)  # only the second round shows whether that gap recurs
        return max(limits)

    @property
    def _is_warming_up(self) -> bool:
        return self._is_starting or not (self._has_trained or self._passed_rounds)

    def on_advance(self, advance: ProgramAdvance | None, *, is_starting: bool) -> None:
        """Learn from the gap that has just ended. ``advance`` is None if nothing is known about its place."""
        factor = LONG_GAP_FACTOR if self.gap_s > self.limit_s else GAP_FACTOR
        limit_s = factor * self.gap_s
        learned = self.learned

        if self._is_warming_up and limit_s > max(learned.warm_up_s, MIN_WARM_UP_S):
            learned = replace(learned, warm_up_s=limit_s)
        if self._is_warming_up and not self._is_starting:
            self._warm_up_gap_s = max(self._warm_up_gap_s, self.gap_s)

        # After a restart, the gap that has caused it may come before the first step.
        may_recur = not self._is_warming_up or (learned.is_restarted and not self._is_starting)
        if may_recur and limit_s > max(learned.gap_s, self.base_limit_s):
            learned = replace(learned, gap_s=limit_s)

        self.gap_s = 0.0
        self._is_starting = is_starting
        if advance is not None:
            self._has_trained |= advance.has_trained
            self._passed_rounds = max(self._passed_rounds, advance.passed_rounds)
        if self._passed_rounds:
            learned = replace(learned, is_restarted=False)
        self.learned = learned
