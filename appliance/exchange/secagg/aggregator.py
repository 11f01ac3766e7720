"""The leader's side of a summed round: whose updates are added, and whose masked updates have arrived."""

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
"""Beside the time that an update takes on its way. Members still missing then are left out of the next roster."""


@dataclass(frozen=True, slots=True)
class MaskedUpdateReceived(CollectorEvent):
    """A member's masked update is here."""

    member: NodeName
    roster: bytes


@dataclass(frozen=True, slots=True)
class ShareStatus(CollectorEvent):
    """A holder says whether it has its shares."""

    member: NodeName
    message: SharesStored | SharesMissing


@dataclass(slots=True)
class _Attempt:
    """One roster, and what has come of it.

    Attributes:
        until: the deadline for its members.
        absent: why the other sites were not named. They may be ready by the time that the sum is complete.
        arrived: members whose masked updates are here.
        held: holders that said that they have their shares.
        missing: what each holder said that it lacks of others.
    """

    roster: Cohort
    until: Monotonic
    absent: dict[NodeName, Absence]
    arrived: set[NodeName] = field(default_factory=set)
    held: set[NodeName] = field(default_factory=set)
    missing: dict[NodeName, frozenset[NodeName]] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        """Whether all masked updates are here, and all holders have what opens their sum."""
        return self.arrived >= set(self.roster.members) and self.arrived | self.held >= set(self.roster.holders)

    def has_failed(self, live: Collection[NodeName], now: Monotonic) -> bool:
        """Tell whether this will not be complete in time: a node is down, or they have waited long enough."""
        return now >= self.until or not set(self.roster.holders) <= set(live)

    def at_fault(self, live: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the members to leave out of the next roster. Of two that blame each other, nobody can tell who lies.

        If all are silent, nobody is left out: then it is this leader that hears nothing.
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
    """As ``Gathering``. Nothing has to be made ready, and nothing is sealed."""

    is_ready = True
    terms = None
    samples: SampleTotal = 0

    def __init__(self, agenda: RoundPlan, chair: LeaderContext) -> None:
        """Begin while the sites train."""
        self._agenda = agenda
        self._chair = chair
        self._attempt: _Attempt | None = None
        self._left_out: frozenset[NodeName] = frozenset()

    @property
    def roster(self) -> Cohort | None:
        """As ``Gathering.roster``."""
        return None if self._attempt is None else self._attempt.roster

    @property
    def counted(self) -> int:
        """As ``Gathering.counted``."""
        return 0 if self._attempt is None else len(self._attempt.arrived)

    @property
    def answered(self) -> int:
        """As ``Gathering.answered``."""
        return self.counted

    def begin(self) -> list[AggregatorAction]:
        """As ``Gathering.begin``."""
        return []

    def take(self, event: CollectorEvent, _: Monotonic, *, is_open: bool) -> list[AggregatorAction]:
        """As ``Gathering.take``."""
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
        """As ``Gathering.look``."""
        attempt, live = self._attempt, self._chair.electorate.up
        notes: list[AggregatorAction] = []
        if attempt is not None and attempt.is_complete:
            return CollectionResult(CollectionOutcome.ENOUGH)
        if attempt is not None and attempt.has_failed(live, now):
            out = attempt.at_fault(live)
            without = f", without {listed(out)}" if out else ""
            notes.append(LogMessage("info", f"round {round_.round} begins to add up its updates again{without}"))
            self._left_out |= out
            self._attempt = None
        return self._attempt_anew(round_, now, notes) if self._attempt is None else CollectionResult()

    def _attempt_anew(self, round_: Attendance, now: Monotonic, notes: list[AggregatorAction]) -> CollectionResult:
        """Name the sites whose updates are added, once all have finished or the deadline is near."""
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
        """The members that can help to open a sum."""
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
        """As ``Gathering.missing``."""
        attempt = self._attempt
        out = self._chair.electorate.members - set(() if attempt is None else attempt.roster.members)
        known = ({} if attempt is None else attempt.absent) | self._reasons(round_)
        otherwise: Absence = "late" if self._agenda.sites is None else "repeated"
        return {member: known.get(member, otherwise) for member in out}

    def _reasons(self, round_: Attendance) -> dict[NodeName, Absence]:
        """Return the members that can't train now, and why."""
        return self._chair.electorate.out_of_reach() | round_.absent

    def progress(self, round_: Attendance) -> str:
        """As ``Gathering.progress``."""
        if self._attempt is not None:
            count = f"{self.counted} of {len(self._attempt.roster.members)}"
            return f"adding up the masked updates of round {round_.round}: {count} are here"
        electorate = self._chair.electorate
        expected = electorate.expected(round_, self.answered)
        text = still_training(expected, electorate.training(round_), self._agenda.kind)
        text = f"round {round_.round}: {text} (quorum {electorate.updates_needed})"
        if (here := len(self._holders)) < (needed := self._helpers_needed):
            text += f"; {needed} members must be up to open its sum, and {here} are"
        return text


def _patience(transfer: TransferTimeEstimate, now: Monotonic) -> Monotonic:
    return Monotonic(now + PATIENCE_S + 2 * transfer.seconds)
