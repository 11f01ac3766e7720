"""Decides how long a study's turn lasts, from the durations of its committed rounds.

A trainer loads a study's code and data in the first round of each turn. The time by which that round exceeds the later
ones is the switching time.
"""

from collections import defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import median

from appliance.common.absence_reasons import OFFLINE_REASONS
from appliance.common.ids import Monotonic, StudyName
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import TRAINING_ROUND, GlobalModel

TURN_TO_SWITCH_RATIO = 15
"""A turn lasts at least this multiple of its switching time. It exceeds 10 because the estimate is noisy."""
MAX_UNMEASURED_SWITCH_S = 60.0
"""The limit of the switching time while a study has no later round with which to compare its first."""
_RECENT_ROUNDS = 5
_RECENT_TURNS = 3


@dataclass(slots=True)
class _Turn:
    """Consecutive rounds of one study.

    Attributes:
        rounds: the number of rounds in which the sites have worked.
        first_s: the duration of the first of them; 0 if it has waited for a site that went missing.
        began_with_training: whether that was a training round, which can be compared with the later ones.
    """

    study: StudyName
    began_at: float
    rounds: int = 0
    first_s: float = 0.0
    began_with_training: bool = False


@dataclass(slots=True)
class _History:
    """The durations of a study's recent rounds that began no turn, and the switching times of its recent turns."""

    later_rounds_s: deque[float] = field(default_factory=lambda: deque(maxlen=_RECENT_ROUNDS))
    switches_s: deque[float] = field(default_factory=lambda: deque(maxlen=_RECENT_TURNS))


class TurnTimer:
    """Follows the commits. Every node does, in case it is elected."""

    def __init__(self) -> None:
        self._turn: _Turn | None = None
        self._histories: defaultdict[StudyName, _History] = defaultdict(_History)

    @property
    def study(self) -> StudyName | None:
        """The study of the latest turn; None if this node has seen no commit."""
        return None if self._turn is None else self._turn.study

    def on_committed(self, model: GlobalModel, plan: RoundPlan, now: Monotonic) -> None:
        """Record the result of a plan's round."""
        if model.request is not None:
            return  # an operator's rollback gives no trainer any work

        # The leader's word must not make a turn endless.
        duration_s = min(model.duration_s, 2 * plan.study.rounds.deadline_s)
        if self._turn is None or self._turn.study != model.study:
            self._end_turn()
            self._turn = _Turn(study=model.study, began_at=now - duration_s)
        if plan.head is None:
            return

        turn = self._turn
        turn.rounds += 1
        is_training = plan.kind == TRAINING_ROUND
        if _has_lost_site(model, plan.head):
            return
        if turn.rounds == 1:
            turn.first_s = duration_s
            turn.began_with_training = is_training
        elif is_training:
            self._histories[model.study].later_rounds_s.append(duration_s)

    def _end_turn(self) -> None:
        turn = self._turn
        if turn is not None and turn.first_s:
            self._histories[turn.study].switches_s.append(self._measure_switch_s(turn))

    def is_over(self, now: Monotonic, due_at: float) -> bool:
        """Return whether the latest turn may end, given when the next round of its study is due."""
        turn = self._turn
        if turn is None:
            return True

        # A second round keeps the estimate of the switching time current.
        is_idle = now < due_at
        min_rounds = 1 if is_idle else 2
        if turn.rounds < min_rounds:
            return False

        # Loading recurs in every turn, unlike an outage or a batch queue.
        switch_s = self._measure_switch_s(turn)
        if earlier_s := self._histories[turn.study].switches_s:
            switch_s = min(switch_s, max(earlier_s))
        # An idle study need not hold the cluster: it can't cause another switch before it is due.
        return max(now, due_at) >= turn.began_at + TURN_TO_SWITCH_RATIO * switch_s

    def _measure_switch_s(self, turn: _Turn) -> float:
        later_rounds_s = self._histories[turn.study].later_rounds_s
        if not later_rounds_s or not turn.began_with_training:
            return min(turn.first_s, MAX_UNMEASURED_SWITCH_S)
        return max(0.0, turn.first_s - median(later_rounds_s))

    def retain(self, studies: Collection[StudyName]) -> None:
        """Forget the rounds of all other studies."""
        for name in self._histories.keys() - studies:
            del self._histories[name]


def _has_lost_site(model: GlobalModel, previous: GlobalModel) -> bool:
    """Return whether a round may have waited for the grace period or the deadline, and so says nothing of loading."""
    newly_absent = model.absent.keys() - previous.absent.keys()
    return any(model.absent[site] in (*OFFLINE_REASONS, "trainer", "late") for site in newly_absent)
