"""How the updates of a round come together: the part of an exchange on the leader."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from appliance.rounds.actions import AggregatorAction
from appliance.rounds.agenda import RoundPlan
from appliance.rounds.attendance import Attendance
from appliance.rounds.electorate import RoundMembers
from appliance.rounds.transfer import TransferTimeEstimate
from appliance.words.ids import Monotonic, NodeName, Term
from appliance.words.locked_sums import Cohort
from appliance.words.messages import SealingParameters
from appliance.words.models import SampleTotal
from appliance.words.sites import Absence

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
