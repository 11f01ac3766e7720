"""A site's side of a sealed round: a token, a moment that says nothing, and a receipt (paper: S1 to S4)."""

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
    """As ``Giving``."""

    def __init__(self, transfer: TransferTimeEstimate) -> None:
        """``transfer``: an update that may still be on its way is not sent again."""
        self._window_s = 0.0
        self._receipt: ReceiptReceived | None = None
        self._token_key = b""
        self._ask_token = Backoff(first_s=1.0, most_s=10.0)
        self._tell_finished = Backoff(first_s=ANSWER_S, most_s=30.0)
        self._delivery = Backoff(first_s=ANSWER_S, most_s=30.0, transfer=transfer)

    @property
    def reads_bodies(self) -> bool:
        """As ``Giving.reads_bodies``: the receipt has brought the round key."""
        return self._receipt is not None

    def learn(self, study: Study) -> None:
        """As ``Giving.learn``: an update leaves at a random moment within the study's window."""
        self._window_s = window_s = study.delivery.window_s
        self._delivery.wait(window_s + ANSWER_S, window_s + 30.0)

    def reset(self) -> None:
        """As ``Giving.reset``."""
        self._receipt = None

    def prepare(self, opening: RoundAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        """As ``Giving.prepare``: the time at which a token is asked for says nothing about an update."""
        key = _terms(opening).token_key
        if self._token_key == key or not self._ask_token.takes(key, now):
            return []
        return [RequestToken(opening.leader, opening.term, opening.round, key)]

    def needs_base(self, opening: RoundAnnouncement) -> bool:
        """As ``Giving.needs_base``: the update may be sent as the difference to the base."""
        return self._answer(opening) is None and _terms(opening).encoding != "float32"

    def give(self, kept: FinishedUpdate, round_: OpenRound, now: Monotonic) -> SubmissionResult:
        """As ``Giving.give``."""
        opening, terms = round_.opening, _terms(round_.opening)
        if (answer := self._answer(opening)) is not None:
            return SubmissionResult(ParticipantPhase.DELIVERED if answer.accepted else ParticipantPhase.REFUSED)
        if self._token_key != terms.token_key:
            return SubmissionResult(ParticipantPhase.TOKENLESS)
        target, actions = (kept.update_id, opening.key_id), list[ParticipantAction]()
        # Said while others are waited for. With no window the update is sent at once, and shows the same.
        if (not terms.deliver or self._window_s == 0) and self._tell_finished.takes(target, now):
            actions.append(SendToLeader(opening.leader, UpdateReady(opening.term, opening.round, kept.epsilon)))
        if not terms.deliver:
            return SubmissionResult(ParticipantPhase.FINISHED, actions)
        if self._delivery.takes(target, now):
            # The random moment must not miss the deadline: half the time that is left is for the way.
            within_s = min(self._window_s, max(0.0, round_.deadline - now) / 2)
            actions.append(Deliver(kept.update_id, terms.token_key, terms.encoding, within_s))
        return SubmissionResult(ParticipantPhase.DELIVERING, actions)

    def _answer(self, opening: RoundAnnouncement) -> ReceiptReceived | None:
        """Return the receipt of the present leader's key, if it has come."""
        receipt = self._receipt
        return receipt if receipt is not None and receipt.key_id == opening.key_id else None

    def take(self, event: SubmitterEvent, kept: FinishedUpdate | None) -> list[ParticipantAction]:
        """As ``Giving.take``."""
        match event:
            case TokenReceived(token_key):
                self._token_key = token_key
            case ReceiptReceived() if kept is not None and event.update_id == kept.update_id:
                is_known = self._receipt is not None and self._receipt.key_id == event.key_id
                self._receipt = event
                if not event.accepted and not is_known:
                    text = f"the leader refused our update for round {kept.round}: {_printable(event.reason)}"
                    todo = "if this goes on, compare this node's settings with its"
                    return [LogMessage("warning", f"{text}; {todo}")]
        return []

    def waiting(self, step: ParticipantPhase, round_: OpenRound) -> tuple[str, Monotonic | None]:
        """As ``Giving.waiting``."""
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
                return f"update refused ({reason}), waiting for the next round", round_.deadline
        count = f"{opening.accepted} of {opening.expected} updates (quorum {opening.quorum})"
        return f"waiting for round {opening.round} to close: {count}", round_.deadline


def _terms(opening: RoundAnnouncement) -> SealingParameters:
    assert opening.sealed is not None  # noqa: S101 - so it is in this exchange
    return opening.sealed


def _printable(reason: str) -> str:
    """Return another node's text in a form that may go to the log and to terminals."""
    return "".join(char if char.isprintable() else "?" for char in reason)
