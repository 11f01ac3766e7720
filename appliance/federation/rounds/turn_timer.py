"""Decides how long a study's turn lasts, from the durations of its committed rounds.

A trainer loads a study's code and data in the first round of each turn. The time by which that round exceeds the later
ones is the switching time.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from statistics import median

from appliance.common.ids import Monotonic, StudyName
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import TRAINING_ROUND, GlobalModel

TURN_TO_SWITCH_RATIO = 15
"""A turn lasts at least this multiple of its switching time. It exceeds 10 because the estimate is noisy."""
_RECENT_ROUNDS = 5


@dataclass(slots=True)
class _Turn:
    """Consecutive rounds of one study.

    Attributes:
        rounds: the number of rounds in which the sites have worked.
        first_s: the duration of the first of them.
        began_with_training: whether that was a training round, which can be compared with the later ones.
    """

    study: StudyName
    began_at: float
    rounds: int = 0
    first_s: float = 0.0
    began_with_training: bool = False


class TurnTimer:
    """Follows the commits. Every node does, in case it is elected."""

    def __init__(self) -> None:
        self._turn: _Turn | None = None
        self._later_rounds_s: dict[StudyName, deque[float]] = {}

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
            self._turn = _Turn(study=model.study, began_at=now - duration_s)
        if plan.head is None:
            return

        turn = self._turn
        turn.rounds += 1
        is_training = plan.kind == TRAINING_ROUND
        if turn.rounds == 1:
            turn.first_s = duration_s
            turn.began_with_training = is_training
        elif is_training:
            recent = self._later_rounds_s.setdefault(model.study, deque(maxlen=_RECENT_ROUNDS))
            recent.append(duration_s)

    def is_over(self, now: Monotonic, *, is_idle: bool) -> bool:
        """Return whether the latest turn may end. ``is_idle`` tells whether its study waits for its interval."""
        turn = self._turn
        if turn is None:
            return True

        # A second round keeps the estimate of the switching time current.
        min_rounds = 1 if is_idle else 2
        if turn.rounds < min_rounds:
            return False
        return now >= turn.began_at + TURN_TO_SWITCH_RATIO * self._switching_s(turn)

    def _switching_s(self, turn: _Turn) -> float:
        later_rounds_s = self._later_rounds_s.get(turn.study)
        if not later_rounds_s or not turn.began_with_training:
            return turn.first_s
        return max(0.0, turn.first_s - median(later_rounds_s))

    def retain(self, studies: Collection[StudyName]) -> None:
        """Forget the rounds of all other studies."""
        self._later_rounds_s = {name: recent for name, recent in self._later_rounds_s.items() if name in studies}
