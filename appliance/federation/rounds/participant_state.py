"""The participant's phases, and the state of its local training."""

from dataclasses import dataclass
from enum import Enum

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, Monotonic, Round, StudyName
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import PauseTraining, StopTraining, Train, WaitReason
from appliance.protocol.messages import RoundAnnouncement


class ParticipantPhase(Enum):
    """The participant's phase in a round. Each value is the text that ``status`` shows."""

    NO_LEADER = "waiting for a leader"
    NO_ROUND = "waiting for a round to open"
    FETCHING = "waiting for the base model"
    NO_TRAINER = "waiting for this site's trainer"
    TRAINING = "training"
    AWAITING_TOKEN = "waiting for the leader's token"  # noqa: S105 - a status text, not a secret
    FINISHED = "waiting for the others to finish training"
    DELIVERING = "waiting for a receipt"
    DELIVERED = "waiting for the round to close"
    AWAITING_SUM = "waiting for all masked updates to be summed"
    REJECTED = "update rejected, waiting for the next round"
    FAILED = "can't train now, waiting to retry"
    NO_STEP = "took no step in this round, waiting for the next one"
    NOT_READY = "can't run this study, waiting for this site's data or setup to be corrected"
    OUTSIDE_HOURS = "waiting for the training hours"
    EXCLUDED = "not taking part"


FAILURE_RETRY_S = 10.0
"""The initial delay before a participant retries after a failure to train or to store a model."""


@dataclass(frozen=True, slots=True)
class OutsideTrainingHours:
    """A period outside the training hours, during which no training may run.

    Attributes:
        next_start: the start of the next window for display, such as "22:00" or "Sat 00:00".
        until: the same time on the monotonic clock.
    """

    next_start: str
    until: Monotonic


@dataclass(frozen=True, slots=True)
class TrainerStatus:
    """The availability of this site's trainer.

    Attributes:
        absence: the reason why it can't train; None if it can.
        reason: an explanation and a remedy for this site's operator.
        unserved_study: the round's study, if the site's programs serve only other studies.
        job_wait: the wait for a queued batch job or for the loading of data, if there is one.
        is_loading: whether ``job_wait`` is for the loading of data.
    """

    absence: Absence | None = None
    reason: str = ""
    unserved_study: StudyName | None = None
    job_wait: WaitReason | None = None
    is_loading: bool = False


class ActiveTraining:
    """Tracks the participant's single training job. Sans-I/O: the caller executes the returned actions."""

    def __init__(self) -> None:
        """Start idle, with training allowed."""
        self.job: tuple[Round, Digest, StudyName] | None = None
        """The round, base model and study of the running job; None while idle."""
        self.outside_hours: OutsideTrainingHours | None = None
        """Set outside the training hours; otherwise None."""
        self.trainer_absence: Absence | None = None
        """The reason why this site's trainer can't train; None if it can."""
        self.retry = Backoff(initial_s=FAILURE_RETRY_S, max_s=60.0)
        """The backoff for retrying a failed job."""
        self._interruption: StopTraining | PauseTraining | None = None

    def start(self, announcement: RoundAnnouncement) -> Train:
        """Start a job for the announced round, and return its action."""
        self.job = _job_key(announcement)
        self._interruption = None
        return Train(
            round=announcement.round, base=announcement.base, study=announcement.study, kind=announcement.round_kind
        )

    def is_working_on(self, announcement: RoundAnnouncement) -> bool:
        return self.job == _job_key(announcement)

    def end(self) -> None:
        """Record that the job has finished, failed or stopped."""
        self.job = None

    def check_interruption(
        self, announcement: RoundAnnouncement | None, committed_round: Round, *, excluded: bool
    ) -> StopTraining | PauseTraining | None:
        """Return, once, the action that stops an obsolete job or pauses it at the end of the training hours.

        A job is obsolete once its round is committed, another round is open, or this node is excluded from the study.
        """
        if self.job is None:
            return None

        job_round, _base, _study = self.job
        is_committed = job_round <= committed_round
        is_replaced = announcement is not None and self.job != _job_key(announcement)

        action: StopTraining | PauseTraining
        if excluded or is_committed or is_replaced:
            action = StopTraining()
        elif self.outside_hours is not None:
            action = PauseTraining()
        else:
            return None

        # A stop may follow a pause, but not the reverse.
        if action == self._interruption or isinstance(self._interruption, StopTraining):
            return None
        self._interruption = action
        return action


def _job_key(announcement: RoundAnnouncement) -> tuple[Round, Digest, StudyName]:
    # All three are needed: studies may share a model, and a round number is reused when the leader switches studies.
    return announcement.round, announcement.base, announcement.study
