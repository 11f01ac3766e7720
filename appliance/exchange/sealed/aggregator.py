"""The aggregator's side of the sealed exchange: issues blind tokens and accepts one anonymous update per token."""

from appliance.common.absence import Absence, still_training
from appliance.common.ids import Monotonic, NodeName
from appliance.common.model_metadata import SampleTotal
from appliance.exchange.sealed.actions import (
    CountUpdate,
    OpenedUpdate,
    SendReceipt,
    SignToken,
    StartCollecting,
    TokenKeyMade,
    TokenRequested,
)
from appliance.protocol.messages import SealingParameters
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds.actions import AggregatorAction
from appliance.rounds.exchange import LAST_CALL_S, CollectionOutcome, CollectionResult, CollectorEvent, LeaderContext
from appliance.rounds.members import Attendance
from appliance.rounds.plan import RoundPlan


class SealedCollector:
    """The ``UpdateCollector`` of the sealed exchange.

    Attributes:
        accepted: the sample count of each accepted update, by token.
        rejected: the reason for each rejection, by token.
    """

    roster: Cohort | None = None

    def __init__(self, agenda: RoundPlan, chair: LeaderContext) -> None:
        self._agenda = agenda
        self._chair = chair
        self._token_key = b""
        self._window_s = agenda.study.delivery.window_s
        self._deliver = self._window_s == 0
        self._is_news = False
        self.accepted: dict[bytes, int] = {}
        self._update_ids: dict[bytes, bytes] = {}
        self.refused: dict[bytes, str] = {}

    @property
    def is_ready(self) -> bool:
        """Whether the token key exists, so that the round can be announced."""
        return bool(self._token_key)

    @property
    def terms(self) -> SealingParameters | None:
        """The sealing parameters for the round announcement."""
        encoding = "float32" if self._agenda.kind != "train" else self._agenda.study.delivery.compression
        return SealingParameters(self._token_key, self._deliver, encoding)

    @property
    def counted(self) -> int:
        """The number of accepted updates."""
        return len(self.accepted)

    @property
    def answered(self) -> int:
        """The number of members whose update has arrived. Each token represents one member."""
        return len(self.accepted) + len(self.refused)

    @property
    def samples(self) -> SampleTotal:
        """The total sample count of the accepted updates."""
        return sum(self.accepted.values())

    def begin(self) -> list[AggregatorAction]:
        """Request the round's keys."""
        return [StartCollecting(self._chair.term, self._agenda)]

    def take(self, event: CollectorEvent, now: Monotonic, *, is_open: bool) -> list[AggregatorAction]:  # noqa: ARG002 - required by the interface
        """Handle a new token key, a token request or a decrypted update."""
        match event:
            case TokenKeyMade(token_key) if is_open:
                self._token_key, self._is_news = token_key, True
            case TokenRequested(member, blinded) if is_open and self._token_key:
                return [SignToken(member, blinded)]
            case OpenedUpdate():
                return self._take_update(event, is_open=is_open)
        return []

    def _take_update(self, update: OpenedUpdate, *, is_open: bool) -> list[AggregatorAction]:
        """Accept or reject an update, and send a receipt. Each token counts at most once (invariant 4)."""
        refusal, actions = self._refusal(update, is_open=is_open), list[AggregatorAction]()
        if is_open and update.round == self._agenda.round:
            if not refusal and update.token not in self.accepted:
                self.accepted[update.token] = update.samples
                self._update_ids[update.token] = update.update_id
                self.refused.pop(update.token, None)
                actions.append(CountUpdate(update.handle))
            elif refusal and update.token and update.token not in self.accepted:
                self.refused[update.token] = refusal  # only an update with a token represents a member
        return [*actions, SendReceipt(update.handle, accepted=not refusal, reason=refusal)]

    def _refusal(self, update: OpenedUpdate, *, is_open: bool) -> str:
        """Return the reason to reject an update, or an empty string to accept it (invariant 4)."""
        open_round = self._agenda.round
        if update.round != open_round:
            return f"it is for round {update.round}, but round {open_round} is open"
        counted = self._update_ids.get(update.token)
        if counted is not None:
            return "" if counted == update.update_id else "its token was used for another update"
        if not is_open:
            return f"late: round {open_round} has closed"
        if update.base != self._agenda.base:
            return "it was trained on another base model"
        return update.refusal

    def look(self, round_: Attendance, now: Monotonic) -> CollectionResult:
        """Allow delivery once training has ended or the deadline is near, and check whether the round can close."""
        electorate = self._chair.electorate
        if not self._deliver and (now >= self._last_call(round_) or not electorate.training(round_)):
            self._deliver = self._is_news = True
        is_news, self._is_news = self._is_news, False
        outcome = CollectionOutcome.WAITING
        all_live = self.answered >= electorate.expected(round_, self.answered)
        if self.counted >= electorate.updates_needed and (all_live or now >= round_.deadline):
            outcome = CollectionOutcome.ENOUGH
        elif now >= round_.deadline:
            outcome = CollectionOutcome.TOO_FEW
        return CollectionResult(outcome, is_news)

    def _last_call(self, round_: Attendance) -> float:
        """Return the time at which finished updates are delivered even if other sites are still training."""
        whole_s = round_.deadline - round_.opened_at
        return round_.deadline - min(self._window_s + self._chair.transfer.seconds + LAST_CALL_S, whole_s / 2)

    def missing(self, round_: Attendance) -> dict[NodeName, Absence]:
        """Return the members whose updates are missing, with a reason for each.

        Updates are anonymous, and a node may have sent its update before it failed. So each group of candidates is
        named only if the total does not exceed the number of missing updates.
        """
        electorate = self._chair.electorate
        count = len(electorate.members) - self.answered
        unfinished = electorate.members - round_.finished
        out = electorate.out_of_reach()
        found: dict[NodeName, Absence] = {}
        groups: tuple[dict[NodeName, Absence], ...] = (
            dict(round_.absent),
            {member: why for member, why in out.items() if member in unfinished},
            out,
            dict.fromkeys(unfinished, "late"),
        )
        for group in groups:
            more = {member: why for member, why in group.items() if member not in found}
            if len(found) + len(more) > count:
                break
            found |= more
        return found

    def progress(self, round_: Attendance) -> str:
        """Describe the round's progress for status output."""
        electorate = self._chair.electorate
        expected = electorate.expected(round_, self.answered)
        if not self._deliver:
            return f"round {round_.round}: {still_training(expected, electorate.training(round_), self._agenda.kind)}"
        count = f"{self.counted} of {expected} (quorum {electorate.updates_needed})"
        return f"waiting for updates of round {round_.round}: {count}"
