"""The participant's phases, and what its trainer is able to do."""

from dataclasses import dataclass
from enum import Enum

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Monotonic
from appliance.federation.rounds.actions import WaitReason


class ParticipantPhase(Enum):
    """The participant's phase in the exchange of a round's updates. Each value is the text that ``status`` shows."""

    NO_LEADER = "waiting for a leader"
    NO_ROUND = "waiting for a round to open"
    FETCHING = "waiting for the base model"
    AWAITING_TOKEN = "waiting for the leader's token"  # noqa: S105 - a status text, not a secret
    FINISHED = "waiting for the leader to collect the updates"
    DELIVERING = "waiting for a receipt"
    DELIVERED = "waiting for the round to close"
    AWAITING_SUM = "waiting for all masked updates to be summed"
    REJECTED = "update rejected, waiting for the next round"
    FAILED = "can't store a model now, waiting to retry"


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
        job_wait: the wait for a queued batch job or for the loading of data, if there is one.
        is_loading: whether ``job_wait`` is for the loading of data.
    """

    absence: Absence | None = None
    reason: str = ""
    job_wait: WaitReason | None = None
    is_loading: bool = False
