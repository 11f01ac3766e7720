"""The participant's phases, and the state of its local training."""

from dataclasses import dataclass
from enum import Enum

from appliance.common.absence import Absence
from appliance.common.ids import Digest, Monotonic, Round, StudyName
from appliance.protocol.messages import RoundAnnouncement
from appliance.rounds.actions import PauseTraining, StopTraining, Train
from appliance.rounds.timing import Backoff


class ParticipantPhase(Enum):
    """The participant's phase in a round. Each value is the text that ``status`` shows."""

    NO_LEADER = "waiting for a leader"
    NO_ROUND = "waiting for a round to open"
    FETCHING = "waiting for the base model"
    UNTENDED = "waiting for this site's trainer"
    TRAINING = "training"
    TOKENLESS = "waiting for the leader's token"
    FINISHED = "waiting for the others to finish training"
    DELIVERING = "waiting for a receipt"
    DELIVERED = "waiting for the round to close"
    SUMMED = "waiting for all masked updates to be summed"
    REFUSED = "update rejected, waiting for the next round"
    FAILED = "can't train now, waiting to retry"
    CLOSED = "waiting for the training hours"
    EXCLUDED = "not taking part"


FAILURE_RETRY_S = 10.0


@dataclass(frozen=True, slots=True)
class OutsideTrainingHours:
    """A period outside the training hours, during which no training may run.

    Attributes:
        next_start: the start of the next window for display, such as "22:00" or "Sat 00:00".
        until: the same time on the monotonic clock.
    """

    opens: str
    until: Monotonic


@dataclass(frozen=True, slots=True)
class TrainerStatus:
    """The availability of this site's trainer.

    Attributes:
        absence: the reason why it can't train; None if it can.
        reason: an explanation and a remedy for this site's operator.
    """

    missing: Absence | None = None
    reason: str = ""


class ActiveTraining:
    """Tracks the participant's single training job. Sans-I/O: the caller executes the returned actions."""

    def __init__(self) -> None:
        """Start idle, with training allowed."""
        self.what: tuple[Round, Digest, StudyName] | None = None
        """The round, base model and study of the running job; None while idle."""
        self.closed: OutsideTrainingHours | None = None
        """Set outside the training hours; otherwise None."""
        self.missing: Absence | None = None
        """The reason why this site's trainer can't train; None if it can."""
        self.retry = Backoff(first_s=FAILURE_RETRY_S, most_s=60.0)
        """The backoff for retrying a failed job."""
        self._told: StopTraining | PauseTraining | None = None

    def begin(self, opening: RoundAnnouncement) -> Train:
        """Start a job for the announced round, and return its action."""
        self.what, self._told = _what(opening), None
        return Train(opening.round, opening.base, opening.study, opening.kind)

    def end(self) -> None:
        """Record that the job has finished, failed or stopped."""
        self.what = None

    def ending(
        self, opening: RoundAnnouncement | None, committed: Round, *, excluded: bool
    ) -> StopTraining | PauseTraining | None:
        """Return, once, the action that stops an obsolete job or pauses it at the end of the training hours.

        A job is obsolete once its round is committed, another round is open, or this node is excluded from the study.
        """
        if self.what is None:
            return None
        order: StopTraining | PauseTraining | None = None
        if excluded or self.what[0] <= committed or (opening is not None and self.what != _what(opening)):
            order = StopTraining()
        elif self.closed is not None:
            order = PauseTraining()
        # A stop may follow a pause, but not the reverse.
        if order is None or order == self._told or isinstance(self._told, StopTraining):
            return None
        self._told = order
        return order


def _what(opening: RoundAnnouncement) -> tuple[Round, Digest, StudyName]:
    # All three are needed: studies may share a model, and a round number is reused when the leader switches studies.
    return opening.round, opening.base, opening.study
