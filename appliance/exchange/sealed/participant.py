"""The participant's side of the sealed exchange: get a token, send the update after a random delay, await a receipt.

These are steps S1 to S4 of the original paper (docs/internals/protocol.md, section 4).
"""

from appliance.common.absence import still_training
from appliance.common.ids import Monotonic
from appliance.common.study import Study
from appliance.exchange.sealed.actions import Deliver, ReceiptReceived, RequestToken, TokenReceived
from appliance.protocol.messages import RoundAnnouncement, SealingParameters, UpdateReady
from appliance.rounds.actions import LogMessage, ParticipantAction, SendToLeader
from appliance.rounds.exchange import ANSWER_S, FinishedUpdate, OpenRound, SubmissionResult, SubmitterEvent
from appliance.rounds.participant_state import ParticipantPhase
from appliance.rounds.timing import Backoff, TransferTimeEstimate


class SealedSubmitter:
    """The ``UpdateSubmitter`` of the sealed exchange."""

    def __init__(self, transfer: TransferTimeEstimate) -> None:
        """``transfer`` delays retries, so that an update is not resent while it may still be in transit."""
        self._window_s = 0.0
        self._receipt: ReceiptReceived | None = None
        self._token_key = b""
        self._ask_token = Backoff(first_s=1.0, most_s=10.0)
        self._tell_finished = Backoff(first_s=ANSWER_S, most_s=30.0)
        self._delivery = Backoff(first_s=ANSWER_S, most_s=30.0, transfer=transfer)

    @property
    def reads_bodies(self) -> bool:
        """Whether this node can decrypt a proposed model. The round key arrives with the receipt."""
        return self._receipt is not None

    def learn(self, study: Study) -> None:
        """Adopt the study's delivery window, within which the update is sent at a random time."""
        self._window_s = window_s = study.delivery.window_s
        self._delivery.wait(window_s + ANSWER_S, window_s + 30.0)

    def reset(self) -> None:
        """Discard the receipt."""
        self._receipt = None

    def prepare(self, opening: RoundAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        """Request the round's token regardless of training progress, so that its timing reveals nothing."""
        key = _terms(opening).token_key
        if self._token_key == key or not self._ask_token.takes(key, now):
            return []
        return [RequestToken(opening.leader, opening.term, opening.round, key)]

    def needs_base(self, opening: RoundAnnouncement) -> bool:
        """Return whether the update still has to be sent, encoded as a delta from the base model."""
        return self._answer(opening) is None and _terms(opening).encoding != "float32"

    def give(self, kept: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """Report that training has finished, and send or resend the update once delivery is allowed."""
        opening, terms = round_.opening, _terms(round_.opening)
        if (answer := self._answer(opening)) is not None:
            return SubmissionResult(ParticipantPhase.DELIVERED if answer.accepted else ParticipantPhase.REFUSED)
        if self._token_key != terms.token_key:
            return SubmissionResult(ParticipantPhase.TOKENLESS)
        target, actions = (kept.update_id, opening.key_id), list[ParticipantAction]()
        # Report readiness while delivery is on hold. Without a window, the update's own timing reveals as much.
        if (not terms.deliver or self._window_s == 0) and self._tell_finished.takes(target, now):
            actions.append(SendToLeader(opening.leader, UpdateReady(opening.term, opening.round, kept.epsilon)))
        if not terms.deliver:
            return SubmissionResult(ParticipantPhase.FINISHED, actions)
        if self._delivery.takes(target, now):
            # Limit the random delay to half the remaining time, and leave the rest for the transfer.
            within_s = min(self._window_s, max(0.0, round_.deadline - now) / 2)
            actions.append(Deliver(kept.update_id, terms.token_key, terms.encoding, within_s))
        return SubmissionResult(ParticipantPhase.DELIVERING, actions)

    def _answer(self, opening: RoundAnnouncement) -> ReceiptReceived | None:
        """Return the receipt for the currently announced key, if it has arrived."""
        receipt = self._receipt
        return receipt if receipt is not None and receipt.key_id == opening.key_id else None

    def take(self, event: SubmitterEvent, kept: FinishedUpdate | None) -> list[ParticipantAction]:
        """Record a token or a receipt, and log a new rejection."""
        match event:
            case TokenReceived(token_key):
                self._token_key = token_key
            case ReceiptReceived() if kept is not None and event.update_id == kept.update_id:
                is_known = self._receipt is not None and self._receipt.key_id == event.key_id
                self._receipt = event
                if not event.accepted and not is_known:
                    text = f"the leader rejected our update for round {kept.round}: {_printable(event.reason)}"
                    todo = "if this persists, compare this node's settings with the leader's"
                    return [LogMessage("warning", f"{text}; {todo}")]
        return []

    def waiting(self, step: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """Return the status text for a phase, and the time of its next retry or deadline."""
        opening = round_.opening
        match step:
            case ParticipantPhase.TOKENLESS:
                return step.value, self._ask_token.at
            case ParticipantPhase.FINISHED:
                text = still_training(opening.expected, opening.training, opening.kind)
                return f"round {opening.round}: {text}", round_.deadline
            case ParticipantPhase.DELIVERING:
                times = "once" if self._delivery.tries == 1 else f"{self._delivery.tries} times"
                return f"waiting for the leader's receipt (sent {times})", self._delivery.at
            case ParticipantPhase.REFUSED if self._receipt is not None:
                reason = _printable(self._receipt.reason)
                return f"update rejected ({reason}), waiting for the next round", round_.deadline
        count = f"{opening.accepted} of {opening.expected} updates (quorum {opening.quorum})"
        return f"waiting for round {opening.round} to close: {count}", round_.deadline


def _terms(opening: RoundAnnouncement) -> SealingParameters:
    assert opening.sealed is not None  # noqa: S101 - always set in this exchange
    return opening.sealed


def _printable(reason: str) -> str:
    """Sanitize text from another node for logs and terminals."""
    return "".join(char if char.isprintable() else "?" for char in reason)
