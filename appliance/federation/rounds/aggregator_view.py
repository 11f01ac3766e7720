"""The read-only interface of the aggregator, for the code that observes its state machine."""

from typing import Protocol

from appliance.common.ids import Monotonic, NodeName
from appliance.common.timing import TransferActivity
from appliance.federation.rounds.aggregator_state import (
    AggregatorPhase,
    RollbackTarget,
    RoundState,
)
from appliance.federation.rounds.leader_broadcasts import Announcer
from appliance.federation.rounds.model_fetch import ModelFetcher
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.secagg_messages import Cohort


class AggregatorView(Protocol):
    """The state of an ``Aggregator``, without its events. A reader must not modify the objects that it gets."""

    @property
    def node(self) -> NodeName:
        """The name of this node."""

    @property
    def phase(self) -> AggregatorPhase:
        """The current phase."""

    @property
    def phase_since(self) -> Monotonic:
        """The time at which the current phase began."""

    @property
    def plan(self) -> RoundPlan | None:
        """The plan for the next or current round; None while there is no study to train."""

    @property
    def blocked_plan(self) -> RoundPlan | None:
        """The plan if its base model is missing on this node; otherwise None."""

    @property
    def current_round(self) -> RoundState | None:
        """The round in progress; None in the phases INACTIVE, PREPARING and IDLE."""

    @property
    def cohort(self) -> Cohort | None:
        """The cohort whose masked updates are being collected, if any."""

    @property
    def rollback(self) -> RollbackTarget | None:
        """The rollback that an operator requested, until it is committed or abandoned."""

    @property
    def can_switch_study(self) -> bool:
        """Whether the leader can switch to another study."""

    @property
    def membership(self) -> RoundMembers:
        """The sites and their liveness."""

    @property
    def participation(self) -> RoundParticipation | None:
        """The sites' status in the round of ``plan``; None while there is no plan."""

    @property
    def has_released_leadership(self) -> bool:
        """Whether this node opens no further round, because another node is to take over."""

    @property
    def announcer(self) -> Announcer:
        """The leader key, and the schedule of the broadcasts."""

    @property
    def fetcher(self) -> ModelFetcher:
        """The state of the requests for a missing model."""

    @property
    def transfer(self) -> TransferActivity:
        """The observed transfers, by which timeouts are extended."""

    def round_in(self, phase: AggregatorPhase) -> RoundState | None:
        """Return the current round if the aggregator is in this phase; otherwise None."""
