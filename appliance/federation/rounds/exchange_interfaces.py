"""The interfaces between the round state machines and an exchange (sealed updates, or secure aggregation).

An exchange implements ``UpdateCollector`` for the aggregator and ``UpdateSubmitter`` for the participant. The
implementations are in ``secagg`` and ``sealed``.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

from msgspec import UNSET, UnsetType

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, Monotonic, NodeName, Round, StudyName, Term
from appliance.common.timing import TransferActivity
from appliance.federation.rounds.actions import AggregatorAction, ParticipantAction
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_members import RoundMembers
from appliance.protocol.messages import RoundAnnouncement, SealingParameters
from appliance.protocol.model_metadata import SampleTotal, SiteReport
from appliance.protocol.secagg_messages import Cohort
from appliance.protocol.study import Study
from appliance.protocol.transcript import Question


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The per-term state that the aggregator shares with its collectors.

    Attributes:
        transfer: the observed transfers, by which timeouts are extended.
        attempts: yields the next ``Cohort.attempt`` number of this term, for secure aggregation.
    """

    cluster: str
    node: NodeName
    term: Term
    membership: RoundMembers
    transfer: TransferActivity
    attempts: Iterator[int]


class CollectorEvent:
    """Base class of the exchange-specific events for an ``UpdateCollector``."""

    def fallback_actions(self) -> list[AggregatorAction]:
        """Return the actions to execute if the event arrives while there is no collector."""
        return []


class CollectionOutcome(Enum):
    """The state of update collection in an open round."""

    WAITING = auto()
    ENOUGH = auto()
    TOO_FEW = auto()
    """The deadline passed before the quorum was reached."""


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """The result of ``UpdateCollector.poll``.

    Attributes:
        should_announce: the round's state has changed, and must be broadcast immediately.
    """

    outcome: CollectionOutcome = CollectionOutcome.WAITING
    should_announce: bool = False
    actions: Sequence[AggregatorAction] = ()


class UpdateCollector(Protocol):
    """The aggregator's side of an exchange: collects one round's updates until they can be aggregated."""

    @property
    def is_ready(self) -> bool:
        """Whether the round can be announced."""

    @property
    def sealing_parameters(self) -> SealingParameters | None:
        """The parameters to announce for the sealed exchange; None with secure aggregation."""

    @property
    def cohort(self) -> Cohort | None:
        """The cohort whose masked updates are being collected, if any."""

    @property
    def accepted_count(self) -> int:
        """The number of accepted updates."""

    @property
    def received_count(self) -> int:
        """The number of members whose update has arrived, whether it was accepted or not."""

    @property
    def samples(self) -> SampleTotal:
        """The total number of training samples of the accepted updates, if known."""

    def start(self) -> list[AggregatorAction]:
        """Return the actions that start the collection."""

    def handle_event(self, event: CollectorEvent, now: Monotonic, /, *, is_open: bool) -> list[AggregatorAction]:
        """Handle an event of this exchange. ``is_open`` indicates whether the round still accepts updates."""

    def expected_count(self, round_: RoundParticipation) -> int:
        """Return the number of updates that the round expects."""

    def poll(self, round_: RoundParticipation, now: Monotonic) -> CollectionResult:
        """Perform any steps that are due, and return the state of the collection."""

    def missing_members(self, round_: RoundParticipation) -> dict[NodeName, Absence]:
        """Return the members that would have no update if the round closed now, with their reasons."""

    def describe_progress(self, round_: RoundParticipation) -> str:
        """Describe the progress of the collection, for operators."""


CollectorFactory = Callable[[RoundParticipation, LeaderContext], UpdateCollector]
"""Creates the collector for a study's next round, for the exchange that the study uses."""


REPLY_TIMEOUT_S = 3.0
"""The initial timeout for a reply from the leader."""


@dataclass(frozen=True, slots=True)
class FinishedUpdate:
    """Metadata of this site's finished update on disk.

    Attributes:
        round: the round in which it may count. That follows the round of its training if other studies have committed.
        base: the digest of the global model that training started from.
        epsilon: the privacy budget that the study has spent at this site, including this update.
        report: this site's report on the update, once it is computed. Only if the study shares site metrics.
        question: in an analysis, what the update answers.
        amendment: the ``amendment_digest`` of the settings with which it was trained.
    """

    update_id: bytes
    study: StudyName
    round: Round
    base: Digest
    epsilon: float = 0.0
    report: SiteReport | None = None
    question: Question | None = None
    amendment: Digest | UnsetType = UNSET


@dataclass(frozen=True, slots=True)
class OpenRound:
    """The latest announcement of the open round, with its deadline on the local clock and its name for people."""

    announcement: RoundAnnouncement
    deadline: Monotonic
    name: str


class SubmitterEvent:
    """Base class of the exchange-specific events for an ``UpdateSubmitter``."""


@dataclass(frozen=True, slots=True)
class SubmissionResult:
    """The participant's phase after ``UpdateSubmitter.submit``, and the actions to execute."""

    phase: ParticipantPhase
    actions: list[ParticipantAction] = field(default_factory=list)


class UpdateSubmitter(Protocol):
    """The participant's side of an exchange: submits a finished update to the open round."""

    @property
    def can_decrypt_proposal(self) -> bool:
        """Whether this node can decrypt the body attached to a ``ModelProposal``."""

    def set_study(self, study: Study, /) -> None:
        """Set the study to which the open round belongs."""

    def reset(self) -> None:
        """Clear the submission state, after a leader change or when the pending update is discarded."""

    def needs_base(self, announcement: RoundAnnouncement) -> bool:
        """Return whether submitting the update requires the base model on this node."""

    def submit(self, pending: FinishedUpdate, round_: OpenRound, now: Monotonic, /) -> SubmissionResult:
        """Perform any steps that are due to submit the pending update to the open round."""

    def handle_event(self, event: SubmitterEvent, pending: FinishedUpdate | None, /) -> list[ParticipantAction]:
        """Handle an event of this exchange."""

    def wait_reason(self, phase: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """Return the wait reason and the timeout for a phase of this exchange."""
