"""The leader's side of a sealed round: tokens for the members, and updates that nobody can tell apart."""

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
    """As ``Gathering``.

    Attributes:
        accepted: the counted updates' samples, by token.
        refused: the reasons, by token.
    """

    roster: Cohort | None = None

    def __init__(self, agenda: RoundPlan, chair: LeaderContext) -> None:
        """Begin without keys, and with no update."""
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
        """As ``Gathering.is_ready``."""
        return bool(self._token_key)

    @property
    def terms(self) -> SealingParameters | None:
        """As ``Gathering.terms``."""
        encoding = "float32" if self._agenda.kind != "train" else self._agenda.study.delivery.compression
        return SealingParameters(self._token_key, self._deliver, encoding)

    @property
    def counted(self) -> int:
        """As ``Gathering.counted``."""
        return len(self.accepted)

    @property
    def answered(self) -> int:
        """As ``Gathering.answered``: each update stands for a member, since each has a token."""
        return len(self.accepted) + len(self.refused)

    @property
    def samples(self) -> SampleTotal:
        """As ``Gathering.samples``."""
        return sum(self.accepted.values())

    def begin(self) -> list[AggregatorAction]:
        """As ``Gathering.begin``."""
        return [StartCollecting(self._chair.term, self._agenda)]

    def take(self, event: CollectorEvent, now: Monotonic, *, is_open: bool) -> list[AggregatorAction]:  # noqa: ARG002 - the interface has a time
        """As ``Gathering.take``."""
        match event:
            case TokenKeyMade(token_key) if is_open:
                self._token_key, self._is_news = token_key, True
            case TokenRequested(member, blinded) if is_open and self._token_key:
                return [SignToken(member, blinded)]
            case OpenedUpdate():
                return self._take_update(event, is_open=is_open)
        return []

    def _take_update(self, update: OpenedUpdate, *, is_open: bool) -> list[AggregatorAction]:
        """Count an update, or say why not (invariant 4)."""
        refusal, actions = self._refusal(update, is_open=is_open), list[AggregatorAction]()
        if is_open and update.round == self._agenda.round:
            if not refusal and update.token not in self.accepted:
                self.accepted[update.token] = update.samples
                self._update_ids[update.token] = update.update_id
                self.refused.pop(update.token, None)
                actions.append(CountUpdate(update.handle))
            elif refusal and update.token and update.token not in self.accepted:
                self.refused[update.token] = refusal  # an update without a token stands for no member
        return [*actions, SendReceipt(update.handle, accepted=not refusal, reason=refusal)]

    def _refusal(self, update: OpenedUpdate, *, is_open: bool) -> str:
        """Return why an update does not count in this round; empty if it does (invariant 4)."""
        open_round = self._agenda.round
        if update.round != open_round:
            return f"it is for round {update.round}, and round {open_round} is open"
        counted = self._update_ids.get(update.token)
        if counted is not None:
            return "" if counted == update.update_id else "its token was used for another update"
        if not is_open:
            return f"late: round {open_round} has closed"
        if update.base != self._agenda.base:
            return "it was trained on another base model"
        return update.refusal

    def look(self, round_: Attendance, now: Monotonic) -> CollectionResult:
        """As ``Gathering.look``."""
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
        """Return when finished updates are delivered at the latest, even if others still train."""
        whole_s = round_.deadline - round_.opened_at
        return round_.deadline - min(self._window_s + self._chair.transfer.seconds + LAST_CALL_S, whole_s / 2)

    def missing(self, round_: Attendance) -> dict[NodeName, Absence]:
        """As ``Gathering.missing``.

        Updates have no names, and a node can have sent its update before it died. So possible absentees are named only
        if they are no more than the missing updates.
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
        """As ``Gathering.progress``."""
        electorate = self._chair.electorate
        expected = electorate.expected(round_, self.answered)
        if not self._deliver:
            return f"round {round_.round}: {still_training(expected, electorate.training(round_), self._agenda.kind)}"
        count = f"{self.counted} of {expected} (quorum {electorate.updates_needed})"
        return f"waiting for updates of round {round_.round}: {count}"
