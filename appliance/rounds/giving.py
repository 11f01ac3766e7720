"""How a finished update gets into the round: the part of an exchange at a site."""

from dataclasses import dataclass, field
from typing import Protocol

from appliance.rounds.actions import ParticipantAction
from appliance.rounds.step import ParticipantPhase
from appliance.words.ids import Digest, Monotonic, Round, StudyName
from appliance.words.messages import RoundAnnouncement
from appliance.words.studies import Study

ANSWER_S = 3.0
"""How long an answer of the leader is waited for at first."""


@dataclass(frozen=True, slots=True)
class FinishedUpdate:
    """What is known of the finished update on disk: enough to see which round it is for."""

    update_id: bytes
    study: StudyName
    round: Round
    base: Digest
    epsilon: float = 0.0


@dataclass(frozen=True, slots=True)
class OpenRound:
    """The round that is open, as the leader last said it, and its deadline."""

    opening: RoundAnnouncement
    deadline: Monotonic


class SubmitterEvent:
    """An event that only one exchange knows."""


@dataclass(frozen=True, slots=True)
class SubmissionResult:
    """Where the participant stands with its update, and what follows."""

    step: ParticipantPhase
    actions: list[ParticipantAction] = field(default_factory=list)


class UpdateSubmitter(Protocol):
    """A site's side of an exchange."""

    @property
    def reads_bodies(self) -> bool:
        """Whether this node can read the bytes that come with the leader's ``Proposed``."""

    def learn(self, study: Study, /) -> None:
        """The round that is open belongs to this study."""

    def reset(self) -> None:
        """Another leader asks, or the update is over."""

    def prepare(self, opening: RoundAnnouncement, now: Monotonic, /) -> list[ParticipantAction]:
        """Get what the update will need. Called from the opening on, whatever the training does."""

    def needs_base(self, opening: RoundAnnouncement) -> bool:
        """Tell whether an update can only be given where its base is."""

    def give(self, kept: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """The update for the open round is finished: go on with what is due."""

    def take(self, event: SubmitterEvent, kept: FinishedUpdate | None, /) -> list[ParticipantAction]:
        """Something came that belongs to this exchange."""

    def waiting(self, step: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """Say what a step of this exchange waits for, and until when."""
