"""The participant's side of secure aggregation: reports a finished update and waits until it is acknowledged."""

from dataclasses import dataclass

from msgspec import UNSET

from appliance.common.absence_reasons import format_training_progress
from appliance.common.ids import Monotonic, Round
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import ExchangeAction, ParticipantAction, SendToLeader
from appliance.federation.rounds.exchange_interfaces import (
    REPLY_TIMEOUT_S,
    FinishedUpdate,
    OpenRound,
    SubmissionResult,
    SubmitterEvent,
)
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.protocol.messages import RoundAnnouncement, UpdateReady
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


@dataclass(frozen=True, slots=True)
class PrepareReport(ExchangeAction):
    """Compute this site's report on its pending update. Completes with ``Participant.on_report_ready``."""

    update: FinishedUpdate


class SecAggSubmitter:
    """The ``UpdateSubmitter`` of secure aggregation."""

    can_decrypt_proposal = False

    def __init__(self) -> None:
        self._ready_retry = Backoff(initial_s=REPLY_TIMEOUT_S, max_s=30.0)
        self._acknowledgement: MaskedUpdateAccepted | None = None
        self._needs_report = False

    def set_study(self, study: Study) -> None:
        """Note whether the study shares site metrics."""
        self._needs_report = study.privacy.shares_site_metrics

    def reset(self) -> None:
        """Discard the acknowledgement."""
        self._acknowledgement = None

    def prepare(self, _: RoundAnnouncement, __: Monotonic) -> list[ParticipantAction]:
        """Do nothing: key agreement starts when the cohort is announced."""
        return []

    def needs_base(self, announcement: RoundAnnouncement) -> bool:
        """Return True for training rounds, in which the delta from the base model is masked."""
        return announcement.kind == TRAINING_ROUND

    def submit(self, pending: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """Report that the update is ready. Masking starts when the aggregator announces the cohort."""
        announcement = round_.announcement
        expected_acknowledgement = MaskedUpdateAccepted(round=announcement.round, key_id=announcement.key_id)
        if self._acknowledgement == expected_acknowledgement:
            return SubmissionResult(ParticipantPhase.AWAITING_SUM)

        retry_target = (pending, announcement.key_id)
        if not self._ready_retry.try_attempt(retry_target, now):
            return SubmissionResult(ParticipantPhase.FINISHED)
        if self._needs_report and pending.report is None:
            return SubmissionResult(phase=ParticipantPhase.FINISHED, actions=[PrepareReport(pending)])

        ready = UpdateReady(
            term=announcement.term,
            round=announcement.round,
            epsilon=pending.epsilon,
            report=pending.report or UNSET,
            question=pending.question or UNSET,
        )
        send = SendToLeader(to=announcement.leader, message=ready)
        return SubmissionResult(phase=ParticipantPhase.FINISHED, actions=[send])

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

        text = format_training_progress(announcement.expected, announcement.training, announcement.round_kind)
        return f"{round_.name}: {text}", round_.deadline
