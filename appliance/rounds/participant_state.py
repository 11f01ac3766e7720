"""The one training of a participant: which it is, whether it was told to end, and whether the next may begin."""

from dataclasses import dataclass
from enum import Enum

from appliance.common.absence import Absence
from appliance.common.ids import Digest, Monotonic, Round, StudyName
from appliance.protocol.messages import RoundAnnouncement
from appliance.rounds.actions import PauseTraining, StopTraining, Train
from appliance.rounds.timing import Backoff

# The steps of a participant in a round.


class ParticipantPhase(Enum):
    """Where the participant stands in the round; each value is how ``status`` says it."""

    NO_LEADER = "waiting for a leader"
    NO_ROUND = "waiting for a round to open"
    FETCHING = "waiting for the base model"
    UNTENDED = "waiting for this site's trainer"
    TRAINING = "training"
    TOKENLESS = "waiting for the leader's token"
    FINISHED = "waiting for the others to finish training"
    DELIVERING = "waiting for a receipt"
    DELIVERED = "waiting for the round to close"
    SUMMED = "waiting until all masked updates are added up"
    REFUSED = "update refused, waiting for the next round"
    FAILED = "can't train now, waiting to try again"
    CLOSED = "waiting for the training hours"
    EXCLUDED = "not taking part"


FAILURE_RETRY_S = 10.0


@dataclass(frozen=True, slots=True)
class OutsideTrainingHours:
    """It is outside the training hours: no training may be under way.

    Attributes:
        opens: when they begin next, in words for people, such as "22:00" or "Sat 00:00".
        until: the same on the monotonic clock.
    """

    opens: str
    until: Monotonic


@dataclass(frozen=True, slots=True)
class TrainerStatus:
    """Whether this site's trainer can train.

    Attributes:
        missing: why it can't train now; None if it can.
        reason: the same for this site's operator, and what to do.
    """

    missing: Absence | None = None
    reason: str = ""


class ActiveTraining:
    """What a participant trains. Pure; the caller carries out the actions that it returns."""

    def __init__(self) -> None:
        """Nothing is trained, and anything may be."""
        self.what: tuple[Round, Digest, StudyName] | None = None
        """The round, the base and the study of the training under way."""
        self.closed: OutsideTrainingHours | None = None
        """Why nothing may be trained now; None: it is within the training hours."""
        self.missing: Absence | None = None
        """Why this site's trainer can't train; None: it can."""
        self.retry = Backoff(first_s=FAILURE_RETRY_S, most_s=60.0)
        """When a training that failed is tried again."""
        self._told: StopTraining | PauseTraining | None = None

    def begin(self, opening: RoundAnnouncement) -> Train:
        """Return the order to train for a round."""
        self.what, self._told = _what(opening), None
        return Train(opening.round, opening.base, opening.study, opening.kind)

    def end(self) -> None:
        """The training under way is finished, failed or stopped."""
        self.what = None

    def ending(
        self, opening: RoundAnnouncement | None, committed: Round, *, excluded: bool
    ) -> StopTraining | PauseTraining | None:
        """Return the order to end the training under way, once, if it can't count any more or the hours are over.

        It can't count once its round is committed, or another one is open, or this node takes part in none.
        """
        if self.what is None:
            return None
        order: StopTraining | PauseTraining | None = None
        if excluded or self.what[0] <= committed or (opening is not None and self.what != _what(opening)):
            order = StopTraining()
        elif self.closed is not None:
            order = PauseTraining()
        # A training that was told to pause may still be told to stop, but not the other way round.
        if order is None or order == self._told or isinstance(self._told, StopTraining):
            return None
        self._told = order
        return order


def _what(opening: RoundAnnouncement) -> tuple[Round, Digest, StudyName]:
    # Two studies may have the same model, and a round's number is used again if the leader turned to another study.
    return opening.round, opening.base, opening.study
