"""How the updates of a round come together: the part of an exchange on the leader."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

from appliance.common.absence import Absence
from appliance.common.ids import Digest, Monotonic, NodeName, Round, StudyName, Term
from appliance.common.model_metadata import SampleTotal
from appliance.common.study import Study
from appliance.protocol.messages import RoundAnnouncement, SealingParameters
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds.actions import AggregatorAction, ParticipantAction
from appliance.rounds.members import Attendance, RoundMembers
from appliance.rounds.participant_state import ParticipantPhase
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import TransferTimeEstimate

LAST_CALL_S = 5.0
"""Before the deadline: time for the updates of those that have finished."""


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The leader of a term, who gathers the updates.

    Attributes:
        attempts: numbers the rosters of the term.
    """

    cluster: str
    node: NodeName
    term: Term
    electorate: RoundMembers
    transfer: TransferTimeEstimate
    attempts: Iterator[int]


class CollectorEvent:
    """An event that only one exchange knows."""

    def unwanted(self) -> list[AggregatorAction]:
        """Return what follows if no round is under way."""
        return []


class CollectionOutcome(Enum):
    """How far the updates of an open round are."""

    WAITING = auto()
    ENOUGH = auto()
    TOO_FEW = auto()
    """The deadline has come before the quorum."""


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """What has come of a look at the updates.

    Attributes:
        is_news: the members are to be told at once how the round stands.
    """

    outcome: CollectionOutcome = CollectionOutcome.WAITING
    is_news: bool = False
    actions: Sequence[AggregatorAction] = ()


class UpdateCollector(Protocol):
    """The updates of one round, from its opening until they can become a model or a sum."""

    @property
    def is_ready(self) -> bool:
        """Whether the members can be told of the round."""

    @property
    def terms(self) -> SealingParameters | None:
        """What the members are told about sealing."""

    @property
    def roster(self) -> Cohort | None:
        """The roster of the updates that are being summed."""

    @property
    def counted(self) -> int:
        """How many updates are here, and count."""

    @property
    def answered(self) -> int:
        """How many members are not waited for any more, because their update is here."""

    @property
    def samples(self) -> SampleTotal:
        """For how many training samples the updates stand, if that is known."""

    def begin(self) -> list[AggregatorAction]:
        """The round is open."""

    def take(self, event: CollectorEvent, now: Monotonic, /, *, is_open: bool) -> list[AggregatorAction]:
        """Something came that belongs to this exchange; ``is_open``: updates can still count."""

    def look(self, round_: Attendance, now: Monotonic) -> CollectionResult:
        """Do what is due, and return how far the updates are."""

    def missing(self, round_: Attendance) -> dict[NodeName, Absence]:
        """Return the members without an update in a round that closes now, and why."""

    def progress(self, round_: Attendance) -> str:
        """Say how far it is, for an operator."""


class CollectorFactory(Protocol):
    """Returns what gathers the updates of a study's next round."""

    def __call__(self, agenda: RoundPlan, chair: LeaderContext, /) -> UpdateCollector:
        """``agenda``: what the round is about."""


# How a finished update gets into the round: the part of an exchange at a site.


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
