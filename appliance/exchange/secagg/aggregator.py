"""The aggregator's side of secure aggregation: chooses the cohort, tracks masked updates, and retries on dropout."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from appliance.common.absence import Absence, listed, still_training
from appliance.common.ids import Monotonic, NodeName
from appliance.common.model_metadata import SampleTotal
from appliance.common.quorum import blocking_set
from appliance.protocol.secagg_messages import Cohort, SharesMissing, SharesStored
from appliance.rounds.actions import AggregatorAction, LogMessage
from appliance.rounds.exchange import LAST_CALL_S, CollectionOutcome, CollectionResult, CollectorEvent, LeaderContext
from appliance.rounds.members import Attendance
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import TransferTimeEstimate

PATIENCE_S = 6.0
"""Timeout of an attempt, in addition to transfer time. Unresponsive members are excluded from the next cohort."""


@dataclass(frozen=True, slots=True)
class MaskedUpdateReceived(CollectorEvent):
    """A member's masked update has arrived."""

    member: NodeName
    roster: bytes


@dataclass(frozen=True, slots=True)
class ShareStatus(CollectorEvent):
    """A share holder reports whether it has all its shares."""

    member: NodeName
    message: SharesStored | SharesMissing


@dataclass(slots=True)
class _Attempt:
    """The state of one attempt to collect the masked updates of a cohort.

    Attributes:
        deadline: the time at which the attempt fails.
        absent: the reasons why sites were absent when the cohort was chosen. They may have recovered since.
        arrived: members whose masked updates have arrived.
        confirmed: holders that have confirmed their shares.
        missing: for each holder, the members whose shares it reports as missing.
    """

    roster: Cohort
    until: Monotonic
    absent: dict[NodeName, Absence]
    arrived: set[NodeName] = field(default_factory=set)
    held: set[NodeName] = field(default_factory=set)
    missing: dict[NodeName, frozenset[NodeName]] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        """Whether all masked updates have arrived and all holders have their shares."""
        return self.arrived >= set(self.roster.members) and self.arrived | self.held >= set(self.roster.holders)

    def has_failed(self, live: Collection[NodeName], now: Monotonic) -> bool:
        """Return whether the deadline has passed or a holder is down."""
        return now >= self.until or not set(self.roster.holders) <= set(live)

    def at_fault(self, live: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the nodes to exclude from the next cohort.

        Holders that are down are excluded. A report of a missing share implicates both nodes, since either could be
        Byzantine, so the most implicated nodes are excluded until no report remains. Failing that, silent holders are
        excluded, unless no update has arrived at all, which suggests that the fault is this aggregator's.
        """
        down = frozenset(self.roster.holders) - frozenset(live)
        pairs = {frozenset((holder, other)) for holder, others in self.missing.items() for other in others - {holder}}
        found = set(down)
        while pairs := {pair for pair in pairs if not pair & found}:
            blamed = Counter(node for pair in pairs for node in pair)
            most = max(blamed.values())
            found |= {node for node, count in blamed.items() if count == most}
        silent = frozenset(self.roster.holders) - self.arrived - self.held
        return frozenset(found) or (silent if self.arrived else frozenset())


class SecAggCollector:
    """The ``UpdateCollector`` of secure aggregation. It needs no round keys, so it is ready at once."""

    is_ready = True
    terms = None
    samples: SampleTotal = 0

    def __init__(self, agenda: RoundPlan, chair: LeaderContext) -> None:
        self._agenda = agenda
        self._chair = chair
        self._attempt: _Attempt | None = None
        self._left_out: frozenset[NodeName] = frozenset()

    @property
    def roster(self) -> Cohort | None:
        """The cohort of the current attempt, if any."""
        return None if self._attempt is None else self._attempt.roster

    @property
    def counted(self) -> int:
        """The number of masked updates received in the current attempt."""
        return 0 if self._attempt is None else len(self._attempt.arrived)

    @property
    def answered(self) -> int:
        """The number of members whose masked update has arrived."""
        return self.counted

    def begin(self) -> list[AggregatorAction]:
        """Do nothing: the cohort is chosen after training."""
        return []

    def take(self, event: CollectorEvent, _: Monotonic, *, is_open: bool) -> list[AggregatorAction]:
        """Record a masked update or a holder's report, if it belongs to the current cohort."""
        attempt = self._attempt
        if attempt is None or not is_open:
            return []
        match event:
            case MaskedUpdateReceived(member, roster) if roster == attempt.roster.id:
                attempt.arrived.add(member)
            case ShareStatus(member, SharesStored(roster=roster)) if roster == attempt.roster.id:
                attempt.held.add(member)
            case ShareStatus(member, SharesMissing(roster=roster, missing=missing)) if roster == attempt.roster.id:
                attempt.missing[member] = frozenset(missing)
        return []

    def look(self, round_: Attendance, now: Monotonic) -> CollectionResult:
        """Check the current attempt, and start a new one if there is none or it has failed."""
        attempt, live = self._attempt, self._chair.electorate.up
        notes: list[AggregatorAction] = []
        if attempt is not None and attempt.is_complete:
            return CollectionResult(CollectionOutcome.ENOUGH)
        if attempt is not None and attempt.has_failed(live, now):
            out = attempt.at_fault(live)
            without = f", without {listed(out)}" if out else ""
            notes.append(LogMessage("info", f"round {round_.round}: retrying secure aggregation{without}"))
            self._left_out |= out
            self._attempt = None
        return self._attempt_anew(round_, now, notes) if self._attempt is None else CollectionResult()

    def _attempt_anew(self, round_: Attendance, now: Monotonic, notes: list[AggregatorAction]) -> CollectionResult:
        """Choose a cohort once all sites have finished training or the deadline is near."""
        electorate, study = self._chair.electorate, self._agenda.study
        members = electorate.able(round_) & round_.finished - self._left_out
        holders = self._holders
        if len(members) < electorate.updates_needed or len(holders) < self._helpers_needed:
            return CollectionResult(
                CollectionOutcome.TOO_FEW if now >= round_.deadline else CollectionOutcome.WAITING, actions=notes
            )
        if (same := self._agenda.sites) is not None:
            if not members.issuperset(same):
                return CollectionResult(
                    CollectionOutcome.TOO_FEW if now >= round_.deadline else CollectionOutcome.WAITING, actions=notes
                )
            members = frozenset(same)
        elif electorate.training(round_) - self._left_out and now < self._last_call(round_):
            return CollectionResult(actions=notes)
        chair = self._chair
        what = study.name, study.digest, self._agenda.round, next(chair.attempts), self._agenda.base
        names = (tuple(sorted(each)) for each in (electorate.members, members, holders))
        roster = Cohort(chair.cluster, chair.node, chair.term, *what, *names)
        self._attempt = _Attempt(roster, _patience(chair.transfer, now), self._reasons(round_))
        return CollectionResult(is_news=True, actions=notes)

    @property
    def _holders(self) -> frozenset[NodeName]:
        """The nodes that are available as share holders."""
        electorate = self._chair.electorate
        return frozenset(electorate.up - self._left_out)

    @property
    def _helpers_needed(self) -> int:
        electorate = self._chair.electorate
        size = len(electorate.members), electorate.liars
        return max(self._agenda.study.privacy.threshold(*size), blocking_set(*size))

    def _last_call(self, round_: Attendance) -> float:
        whole_s = round_.deadline - round_.opened_at
        return round_.deadline - min(2 * self._chair.transfer.seconds + LAST_CALL_S, whole_s / 2)

    def missing(self, round_: Attendance) -> dict[NodeName, Absence]:
        """Return the members outside the cohort, with a reason for each."""
        attempt = self._attempt
        out = self._chair.electorate.members - set(() if attempt is None else attempt.roster.members)
        known = ({} if attempt is None else attempt.absent) | self._reasons(round_)
        otherwise: Absence = "late" if self._agenda.sites is None else "repeated"
        return {member: known.get(member, otherwise) for member in out}

    def _reasons(self, round_: Attendance) -> dict[NodeName, Absence]:
        """Return the members that currently cannot train, with a reason for each."""
        return self._chair.electorate.out_of_reach() | round_.absent

    def progress(self, round_: Attendance) -> str:
        """Describe the round's progress for status output."""
        if self._attempt is not None:
            count = f"{self.counted} of {len(self._attempt.roster.members)}"
            return f"collecting the masked updates of round {round_.round}: {count} received"
        electorate = self._chair.electorate
        expected = electorate.expected(round_, self.answered)
        text = still_training(expected, electorate.training(round_), self._agenda.kind)
        text = f"round {round_.round}: {text} (quorum {electorate.updates_needed})"
        if (here := len(self._holders)) < (needed := self._helpers_needed):
            text += f"; unmasking needs {needed} members, and {here} are up"
        return text


def _patience(transfer: TransferTimeEstimate, now: Monotonic) -> Monotonic:
    return Monotonic(now + PATIENCE_S + 2 * transfer.seconds)
