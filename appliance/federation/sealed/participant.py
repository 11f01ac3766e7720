"""The participant's side of the sealed exchange: get a token, send the update after a random delay, await a receipt.

These are steps S1 to S4 of Behera et al. (docs/internals/protocol.md, section 4).
"""

from appliance.common.ids import Monotonic
from appliance.common.timing import Backoff, TransferActivity
from appliance.federation.rounds.actions import LogMessage, ParticipantAction
from appliance.federation.rounds.exchange_interfaces import (
    REPLY_TIMEOUT_S,
    FinishedUpdate,
    OpenRound,
    SubmissionResult,
    SubmitterEvent,
)
from appliance.federation.rounds.participant_state import ParticipantPhase
from appliance.federation.sealed.actions import ReceiptReceived, RequestToken, SendUpdate, TokenReceived
from appliance.protocol.messages import RoundAnnouncement, SealingParameters
from appliance.protocol.study import Study


class SealedSubmitter:
    """The ``UpdateSubmitter`` of the sealed exchange."""

    def __init__(self, transfer: TransferActivity) -> None:
        """``transfer`` delays retries so that an update in transit is not resent."""
        self._window_s = 0.0
        self._receipt: ReceiptReceived | None = None
        self._token_key = b""
        self._token_retry = Backoff(initial_s=1.0, max_s=10.0)
        self._delivery_retry = Backoff(initial_s=REPLY_TIMEOUT_S, max_s=30.0, transfer=transfer)

    @property
    def can_decrypt_proposal(self) -> bool:
        """Whether this node can decrypt a proposed model. The round key arrives with the receipt."""
        return self._receipt is not None

    def set_study(self, study: Study) -> None:
        """Adopt the study's delivery window, within which the update is sent at a random time."""
        self._window_s = study.delivery.window_s
        self._delivery_retry.set_bounds(self._window_s + REPLY_TIMEOUT_S, self._window_s + 30.0)

    def reset(self) -> None:
        """Discard the receipt."""
        self._receipt = None

    def _request_token(self, announcement: RoundAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        key = _sealing_parameters(announcement).token_key
        if not self._token_retry.try_attempt(key, now):
            return []

        return [
            RequestToken(leader=announcement.leader, term=announcement.term, round=announcement.round, token_key=key)
        ]

    def needs_base(self, announcement: RoundAnnouncement) -> bool:
        """Return whether the update still has to be sent, encoded as a delta from the base model."""
        if self._current_receipt(announcement) is not None:
            return False
        return _sealing_parameters(announcement).encoding != "float32"

    def submit(self, pending: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """Request a token, and send or resend the update once delivery is allowed."""
        announcement = round_.announcement
        sealing = _sealing_parameters(announcement)
        receipt = self._current_receipt(announcement)
        if receipt is not None:
            phase = ParticipantPhase.DELIVERED if receipt.accepted else ParticipantPhase.REJECTED
            return SubmissionResult(phase)
        if self._token_key != sealing.token_key:
            return SubmissionResult(ParticipantPhase.AWAITING_TOKEN, self._request_token(announcement, now))

        if not sealing.deliver:
            return SubmissionResult(ParticipantPhase.FINISHED)

        retry_target = (pending.update_id, announcement.key_id)
        actions: list[ParticipantAction] = []
        if self._delivery_retry.try_attempt(retry_target, now):
            # Limit the random delay to half the remaining time, and leave the rest for the transfer.
            remaining_s = max(0.0, round_.deadline - now)
            send = SendUpdate(
                update=pending,
                token_key=sealing.token_key,
                encoding=sealing.encoding,
                max_delay_s=min(self._window_s, remaining_s / 2),
            )
            actions.append(send)
        return SubmissionResult(phase=ParticipantPhase.DELIVERING, actions=actions)

    def _current_receipt(self, announcement: RoundAnnouncement) -> ReceiptReceived | None:
        """Return the receipt for the currently announced key, if it has arrived."""
        receipt = self._receipt
        if receipt is not None and receipt.key_id == announcement.key_id:
            return receipt
        return None

    def handle_event(self, event: SubmitterEvent, pending: FinishedUpdate | None) -> list[ParticipantAction]:
        """Record a token or a receipt, and log a new rejection."""
        match event:
            case TokenReceived(token_key):
                self._token_key = token_key
            case ReceiptReceived() if pending is not None and event.update_id == pending.update_id:
                is_duplicate = self._receipt is not None and self._receipt.key_id == event.key_id
                self._receipt = event
                if not event.accepted and not is_duplicate:
                    text = f"the leader rejected our update: {_printable(event.reason)}"
                    remedy = "if this persists, compare this node's settings with the leader's"
                    return [LogMessage(level="warning", text=f"{text}; {remedy}")]
        return []

    def wait_reason(self, phase: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """Return the status text for a phase, and the time of its next retry or deadline."""
        announcement = round_.announcement
        match phase:
            case ParticipantPhase.AWAITING_TOKEN:
                return phase.value, self._token_retry.next_at
            case ParticipantPhase.FINISHED:
                return f"{round_.name}: {phase.value}", round_.deadline
            case ParticipantPhase.DELIVERING:
                attempts = self._delivery_retry.attempts
                times = "once" if attempts == 1 else f"{attempts} times"
                return f"waiting for the leader's receipt (sent {times})", self._delivery_retry.next_at
            case ParticipantPhase.REJECTED if self._receipt is not None:
                reason = _printable(self._receipt.reason)
                return f"update rejected ({reason}), waiting for the next round", round_.deadline

        count = f"{announcement.accepted} of {announcement.expected} updates (quorum {announcement.quorum})"
        return f"waiting for {round_.name} to close: {count}", round_.deadline


def _sealing_parameters(announcement: RoundAnnouncement) -> SealingParameters:
    assert announcement.sealed is not None  # noqa: S101 - always set in this exchange
    return announcement.sealed


def _printable(reason: str) -> str:
    """Sanitize text from another node for logs and terminals."""
    return "".join(char if char.isprintable() else "?" for char in reason)
