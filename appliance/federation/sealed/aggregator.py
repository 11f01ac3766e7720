"""The aggregator's side of the sealed exchange: issues blind tokens and accepts one anonymous update per token."""

from appliance.common.absence_reasons import Absence, format_training_progress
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
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import SealingParameters
from appliance.protocol.model_metadata import SampleTotal
from appliance.protocol.secagg_messages import Cohort


class SealedCollector:
    """The ``UpdateCollector`` of the sealed exchange.

    Attributes:
        accepted: the sample count of each accepted update, by token.
        rejected: the reason for each rejection, by token.
    """

    cohort: Cohort | None = None

    def __init__(self, plan: RoundPlan, context: LeaderContext) -> None:
        self._plan = plan
        self._context = context
        self._token_key = b""
        self._window_s = plan.study.delivery.window_s
        self._delivery_allowed = self._window_s == 0
        self._should_announce = False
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
        encoding = "float32" if self._plan.kind != "train" else self._plan.study.delivery.compression
        return SealingParameters(self._token_key, self._delivery_allowed, encoding)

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
        return [StartCollecting(self._context.term, self._plan)]

    def handle_event(self, event: CollectorEvent, now: Monotonic, *, is_open: bool) -> list[AggregatorAction]:  # noqa: ARG002 - required by the interface
        """Handle a new token key, a token request or a decrypted update."""
        match event:
            case TokenKeyCreated(token_key) if is_open:
                self._token_key, self._should_announce = token_key, True
            case TokenRequested(member, blinded) if is_open and self._token_key and self._plan.study.includes(member):
                return [SignToken(member, blinded)]
            case UpdateDecrypted():
                return self._handle_update(event, is_open=is_open)
        return []

    def _handle_update(self, update: UpdateDecrypted, *, is_open: bool) -> list[AggregatorAction]:
        """Accept or reject an update, and send a receipt. Each token, and so each member, counts at most once."""
        rejection, actions = self._rejection_reason(update, is_open=is_open), list[AggregatorAction]()
        if is_open and update.round == self._plan.round:
            if not rejection and update.token not in self.accepted:
                self.accepted[update.token] = update.samples
                self._update_ids[update.token] = update.update_id
                self.rejected.pop(update.token, None)
                actions.append(AddUpdate(update.handle))
            elif rejection and update.token and update.token not in self.accepted:
                self.rejected[update.token] = rejection  # only an update with a token represents a member
        return [*actions, SendReceipt(update.handle, accepted=not rejection, reason=rejection)]

    def _rejection_reason(self, update: UpdateDecrypted, *, is_open: bool) -> str:
        """Return the reason to reject an update, or an empty string to accept it."""
        if update.round != self._plan.round:
            return f"it is for another round, but {self._plan.name} is open"
        accepted_id = self._update_ids.get(update.token)
        if accepted_id is not None:
            return "" if accepted_id == update.update_id else "its token was used for another update"
        if not is_open:
            return f"late: {self._plan.name} has closed"
        if update.base != self._plan.base:
            return "it was trained on another base model"
        return update.rejection

    def poll(self, round_: RoundParticipation, now: Monotonic) -> CollectionResult:
        """Let sites send their updates once all have trained or the deadline is near; check if the round can close."""
        membership = self._context.membership
        if not self._delivery_allowed and (
            now >= round_.training_cutoff(self._window_s) or not membership.still_training(round_)
        ):
            self._delivery_allowed = self._should_announce = True
        should_announce, self._should_announce = self._should_announce, False
        outcome = CollectionOutcome.WAITING
        all_responded = self.received_count >= membership.expected_updates(round_, self.received_count)
        # Delivery may begin just before the deadline, so the updates that are arriving then are waited for.
        transfer = self._context.transfer
        is_overdue = now >= transfer.extend(round_.deadline, REPLY_TIMEOUT_S, [self._context.node])
        if self.accepted_count >= membership.updates_needed and (all_responded or is_overdue):
            outcome = CollectionOutcome.ENOUGH
        elif is_overdue:
            outcome = CollectionOutcome.TOO_FEW
        return CollectionResult(outcome, should_announce)

    def missing_members(self, round_: RoundParticipation) -> dict[NodeName, Absence]:
        """Return the members whose updates are missing, with a reason for each.

        Updates are anonymous, and a node may have sent its update before it failed, so the missing members can only be
        inferred. Groups of candidates are added, most certain first, while they do not outnumber the missing updates.
        """
        membership = self._context.membership
        sites = membership.recorded_sites(self._plan)
        missing_count = len(sites) - self.received_count
        unfinished = sites - round_.finished
        unreachable = {site: reason for site, reason in membership.offline_members().items() if site in sites}
        absent: dict[NodeName, Absence] = {}
        groups: tuple[dict[NodeName, Absence], ...] = (
            dict(round_.absent),
            {member: reason for member, reason in unreachable.items() if member in unfinished},
            unreachable,
            dict.fromkeys(unfinished, "late"),
        )
        for group in groups:
            candidates = {member: reason for member, reason in group.items() if member not in absent}
            if len(absent) + len(candidates) > missing_count:
                break
            absent |= candidates
        return absent

    def describe_progress(self, round_: RoundParticipation) -> str:
        """Describe the round's progress for status output."""
        membership = self._context.membership
        expected = membership.expected_updates(round_, self.received_count)
        if not self._delivery_allowed:
            return (
                f"{self._plan.name}: "
                f"{format_training_progress(expected, membership.still_training(round_), self._plan.kind)}"
            )
        count = f"{self.accepted_count} of {expected} (quorum {membership.updates_needed})"
        return f"waiting for updates of {self._plan.name}: {count}"
