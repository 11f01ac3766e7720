"""The participant's side of secure aggregation: reports a finished update and waits until it is acknowledged."""

from dataclasses import dataclass

from appliance.common.absence import still_training
from appliance.common.ids import Monotonic, Round
from appliance.common.study import Study
from appliance.protocol.messages import RoundAnnouncement, UpdateReady
from appliance.rounds.actions import ParticipantAction, SendToLeader
from appliance.rounds.exchange import ANSWER_S, FinishedUpdate, OpenRound, SubmissionResult, SubmitterEvent
from appliance.rounds.participant_state import ParticipantPhase
from appliance.rounds.timing import Backoff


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

    reads_bodies = False

    def __init__(self) -> None:
        self._tell_finished = Backoff(first_s=ANSWER_S, most_s=30.0)
        self._masked: MaskedUpdateAccepted | None = None

    def learn(self, _: Study) -> None:
        """Do nothing: no study setting is needed."""

    def reset(self) -> None:
        """Discard the acknowledgement."""
        self._masked = None

    def prepare(self, _: RoundAnnouncement, __: Monotonic) -> list[ParticipantAction]:
        """Do nothing: key agreement starts when the cohort is announced."""
        return []

    def needs_base(self, opening: RoundAnnouncement) -> bool:
        """Return True for training rounds, in which the delta from the base model is masked."""
        return opening.kind == "train"

    def give(self, kept: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """Report that the update is ready. Masking starts when the aggregator announces the cohort."""
        opening = round_.opening
        if self._masked == MaskedUpdateAccepted(opening.round, opening.key_id):
            return SubmissionResult(ParticipantPhase.SUMMED)
        if self._tell_finished.takes((kept.update_id, opening.key_id), now):
            return SubmissionResult(
                ParticipantPhase.FINISHED,
                [SendToLeader(opening.leader, UpdateReady(opening.term, opening.round, kept.epsilon))],
            )
        return SubmissionResult(ParticipantPhase.FINISHED)

    def take(self, event: SubmitterEvent, _: FinishedUpdate | None) -> list[ParticipantAction]:
        """Record the acknowledgement of the masked update."""
        if isinstance(event, MaskedUpdateAccepted):
            self._masked = event
        return []

    def waiting(self, step: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """Return the status text for a phase, and the round's deadline."""
        opening = round_.opening
        if step is ParticipantPhase.SUMMED:
            return f"{step.value}: {opening.accepted} of {opening.expected} received", round_.deadline
        text = still_training(opening.expected, opening.training, opening.kind)
        return f"round {opening.round}: {text}", round_.deadline
