"""The aggregator's side of the sealed exchange: issues blind tokens and accepts one anonymous update per token."""

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Monotonic, NodeName
from appliance.federation.rounds.actions import AggregatorAction
from appliance.federation.rounds.exchange_interfaces import (
    REPLY_TIMEOUT_S,
    CollectionOutcome,
    CollectionResult,
    CollectorEvent,
    LeaderContext,
)
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.sealed.actions import (
    AddUpdate,
    SendReceipt,
    SignToken,
    StartCollecting,
    TokenKeyCreated,
    TokenRequested,
    UpdateDecrypted,
)
from appliance.protocol.messages import SealingParameters
from appliance.protocol.model_metadata import TRAINING_ROUND, Encoding, SampleTotal
from appliance.protocol.secagg_messages import Cohort


class SealedCollector:
    """The ``UpdateCollector`` of the sealed exchange.

    Attributes:
        accepted: the sample count of each accepted update, by token.
        rejected: the reason for each rejection, by token.
    """

    cohort: Cohort | None = None

    def __init__(self, round_: RoundParticipation, context: LeaderContext) -> None:
        plan = round_.plan
        self._plan = plan
        self._context = context

        self._token_key = b""
        self._window_s = plan.study.delivery.window_s
        self._delivery_allowed = self._window_s == 0
        self._should_announce = False
        self._opened_at = context.membership.now
        self._senders = context.membership.available(round_) & round_.finished
        self._token_holders: set[NodeName] = set()

        self.accepted: dict[bytes, int] = {}
        self._update_ids: dict[bytes, bytes] = {}
        self.rejected: dict[bytes, str] = {}

    @property
    def is_ready(self) -> bool:
        """Whether the key that signs this round's blind tokens exists, so that the round can be announced."""
        return bool(self._token_key)

    @property
    def sealing_parameters(self) -> SealingParameters | None:
        """The announcement's fields for this exchange: the token key, whether updates may be sent, their encoding."""
        encoding: Encoding = "float32"
        if self._plan.kind == TRAINING_ROUND:
            encoding = self._plan.study.delivery.compression
        return SealingParameters(token_key=self._token_key, deliver=self._delivery_allowed, encoding=encoding)

    def expected_count(self, round_: RoundParticipation) -> int:
        """Return the number of senders that are expected, or of updates received: a sender may have gone offline."""
        expected = self._senders & self._context.membership.expected_sites(round_)
        return max(len(expected), self.received_count)

    @property
    def accepted_count(self) -> int:
        """The number of accepted updates."""
        return len(self.accepted)

    @property
    def received_count(self) -> int:
        """The number of members whose update has arrived. Each token represents one member."""
        return len(self.accepted) + len(self.rejected)

    @property
    def samples(self) -> SampleTotal:
        """The total sample count of the accepted updates."""
        return sum(self.accepted.values())

    def start(self) -> list[AggregatorAction]:
        """Request the round's keys."""
        return [StartCollecting(term=self._context.term, plan=self._plan)]

    def handle_event(self, event: CollectorEvent, now: Monotonic, *, is_open: bool) -> list[AggregatorAction]:  # noqa: ARG002 - required by the interface
        """Handle a new token key, a token request or a decrypted update."""
        match event:
            case TokenKeyCreated(token_key) if is_open:
                self._token_key = token_key
                self._should_announce = True
            case TokenRequested(member, blinded) if is_open:
                if self._token_key and member in self._senders:
                    self._token_holders.add(member)
                    return [SignToken(member=member, blinded=blinded)]
            case UpdateDecrypted():
                return self._handle_update(event, is_open=is_open)
        return []

    def _handle_update(self, update: UpdateDecrypted, *, is_open: bool) -> list[AggregatorAction]:
        """Accept or reject an update, and send a receipt. Each token, and so each member, counts at most once."""
        rejection = self._rejection_reason(update, is_open=is_open)
        receipt = SendReceipt(handle=update.handle, accepted=not rejection, reason=rejection)

        is_for_open_round = is_open and update.round == self._plan.round
        if not is_for_open_round or update.token in self.accepted:
            return [receipt]
        if rejection:
            if update.token:  # only an update with a token represents a member
                self.rejected[update.token] = rejection
            return [receipt]

        self.accepted[update.token] = update.samples
        self._update_ids[update.token] = update.update_id
        self.rejected.pop(update.token, None)
        return [AddUpdate(update.handle), receipt]

    def _rejection_reason(self, update: UpdateDecrypted, *, is_open: bool) -> str:
        """Return the reason to reject an update, or an empty string to accept it."""
        if update.round != self._plan.round:
            return f"it is for another round, but {self._plan.name} is open"

        accepted_id = self._update_ids.get(update.token)
        if accepted_id == update.update_id:
            return ""  # an accepted update was sent again
        if accepted_id is not None:
            return "its token was used for another update"

        if not is_open:
            return f"late: {self._plan.name} has closed"
        if update.base != self._plan.base:
            return "it was trained on another base model"
        return update.rejection

    def poll(self, round_: RoundParticipation, now: Monotonic) -> CollectionResult:
        """Let the sites send their updates once they have their tokens, and check if the round can close."""
        membership = self._context.membership
        # An update that arrived after the others would not be anonymous. Without a random delay, none is.
        if not self._delivery_allowed or not self._window_s:
            self._senders |= membership.available(round_) & round_.finished
        if self._token_key and not self._delivery_allowed:
            if self._token_holders >= self._senders or now >= self._opened_at + REPLY_TIMEOUT_S:
                self._delivery_allowed = True
                self._should_announce = True
                round_.postpone(now + round_.delivery_s)

        should_announce = self._should_announce
        self._should_announce = False

        all_responded = self.received_count >= self.expected_count(round_)
        # Delivery may begin just before the deadline, so the updates that are arriving then are waited for.
        deadline = self._context.transfer.extend(round_.deadline, REPLY_TIMEOUT_S, [self._context.node])
        is_overdue = now >= deadline
        may_close = all_responded or is_overdue

        if self.accepted_count >= self._plan.updates_needed(membership.sites) and may_close:
            outcome = CollectionOutcome.ENOUGH
        elif is_overdue:
            outcome = CollectionOutcome.TOO_FEW
        else:
            outcome = CollectionOutcome.WAITING
        return CollectionResult(outcome=outcome, should_announce=should_announce)

    def missing_members(self, round_: RoundParticipation) -> dict[NodeName, Absence]:
        """Return the members whose updates are missing, with a reason for each.

        Updates are anonymous, and a node may have sent its update before it failed, so the missing members can only be
        inferred. Groups of candidates are added, most certain first, while they do not outnumber the missing updates.
        """
        membership = self._context.membership
        sites = membership.recorded_sites(self._plan)
        missing_count = len(sites) - self.received_count

        unfinished = sites - self._senders
        unreachable = {site: reason for site, reason in membership.offline_members().items() if site in sites}
        unreachable_unfinished = {site: reason for site, reason in unreachable.items() if site in unfinished}
        late: dict[NodeName, Absence] = dict.fromkeys(unfinished, "late")

        absent: dict[NodeName, Absence] = {}
        for group in (membership.unable_sites(round_), unreachable_unfinished, unreachable, late):
            candidates = {member: reason for member, reason in group.items() if member not in absent}
            if len(absent) + len(candidates) > missing_count:
                break
            absent |= candidates
        return absent

    def describe_progress(self, round_: RoundParticipation) -> str:
        """Describe the round's progress for status output."""
        membership = self._context.membership
        expected = self.expected_count(round_)
        needed = self._plan.updates_needed(membership.sites)
        count = f"{self.accepted_count} of {expected} (quorum {needed})"
        return f"waiting for updates of {self._plan.name}: {count}"
