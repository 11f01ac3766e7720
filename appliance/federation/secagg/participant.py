"""The participant's side of secure aggregation: waits until the masked update is acknowledged."""

from dataclasses import dataclass

from appliance.common.ids import Monotonic, Round
from appliance.federation.rounds.actions import ParticipantAction
from appliance.federation.rounds.exchange_interfaces import (
    FinishedUpdate,
    OpenRound,
    SubmissionResult,
    SubmitterEvent,
)
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.protocol.messages import RoundAnnouncement
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.study import Study


@dataclass(frozen=True, slots=True)
class MaskedUpdateAccepted(SubmitterEvent):
    """The aggregator has acknowledged this node's masked update.

    Attributes:
        key_id: the aggregator's key at that time. After a leader change, the update must be masked again.
    """

    round: Round
    key_id: bytes


class SecAggSubmitter:
    """The ``UpdateSubmitter`` of secure aggregation."""

    can_decrypt_proposal = False

    def __init__(self) -> None:
        self._acknowledgement: MaskedUpdateAccepted | None = None

    def set_study(self, _: Study) -> None:
        """Do nothing: the cohort has all that masking needs."""

    def reset(self) -> None:
        """Discard the acknowledgement."""
        self._acknowledgement = None

    def needs_base(self, announcement: RoundAnnouncement) -> bool:
        """Return True for training rounds, in which the delta from the base model is masked."""
        return announcement.kind == TRAINING_ROUND

    def submit(self, _: FinishedUpdate, round_: OpenRound, __: Monotonic) -> SubmissionResult:
        """Return the phase. Masking starts when the aggregator announces the cohort."""
        announcement = round_.announcement
        expected_acknowledgement = MaskedUpdateAccepted(round=announcement.round, key_id=announcement.key_id)
        if self._acknowledgement == expected_acknowledgement:
            return SubmissionResult(ParticipantPhase.AWAITING_SUM)
        return SubmissionResult(ParticipantPhase.FINISHED)

    def handle_event(self, event: SubmitterEvent, _: FinishedUpdate | None) -> list[ParticipantAction]:
        """Record the acknowledgement of the masked update."""
        if isinstance(event, MaskedUpdateAccepted):
            self._acknowledgement = event
        return []

    def wait_reason(self, phase: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """Return the status text for a phase, and the round's deadline."""
        announcement = round_.announcement
        if phase is ParticipantPhase.AWAITING_SUM:
            return f"{phase.value}: {announcement.accepted} of {announcement.expected} received", round_.deadline

        return f"{round_.name}: {phase.value}", round_.deadline
