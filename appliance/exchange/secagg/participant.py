"""A site's side of a summed round, as its participant sees it: the update is finished, and then it is masked."""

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
    """The leader has this node's masked update.

    Attributes:
        key_id: of the leader's key at that time; after another election, the masking begins again.
    """

    round: Round
    key_id: bytes


class SecAggSubmitter:
    """As ``Giving``."""

    reads_bodies = False

    def __init__(self) -> None:
        self._tell_finished = Backoff(first_s=ANSWER_S, most_s=30.0)
        self._masked: MaskedUpdateAccepted | None = None

    def learn(self, _: Study) -> None:
        """As ``Giving.learn``."""

    def reset(self) -> None:
        """As ``Giving.reset``."""
        self._masked = None

    def prepare(self, _: RoundAnnouncement, __: Monotonic) -> list[ParticipantAction]:
        """As ``Giving.prepare``."""
        return []

    def needs_base(self, opening: RoundAnnouncement) -> bool:
        """As ``Giving.needs_base``: the difference to the base is masked."""
        return opening.kind == "train"

    def give(self, kept: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """As ``Giving.give``: the rest follows when the leader sends the roster."""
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
        """As ``Giving.take``."""
        if isinstance(event, MaskedUpdateAccepted):
            self._masked = event
        return []

    def waiting(self, step: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """As ``Giving.waiting``."""
        opening = round_.opening
        if step is ParticipantPhase.SUMMED:
            return f"{step.value}: {opening.accepted} of {opening.expected} are there", round_.deadline
        text = still_training(opening.expected, opening.training, opening.kind)
        return f"round {opening.round}: {text}", round_.deadline
