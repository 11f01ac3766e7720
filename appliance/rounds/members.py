"""The aggregator's view of the members: liveness, participation in the current round, and quorum sizes."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from appliance.common.absence import AWAY, Absence
from appliance.common.ids import Monotonic, NodeName, Round
from appliance.common.quorum import quorum
from appliance.common.study import Study
from appliance.protocol.messages import Participation, UpdateReady
from appliance.rounds.plan import RoundPlan


@dataclass(slots=True)
class Attendance:
    """The members' reported status in one round.

    Attributes:
        plan: the round's plan.
        missed_deadlines: the number of deadlines at which this round was below its quorum.
        responded: the nodes that have reported whether they can take part.
        absent: the nodes that can't take part, with their reasons.
        finished: the nodes that have reported a finished update. This does not link any update to its sender.
        epsilon: the largest spent privacy budget that any site has reported.
    """

    agenda: RoundPlan
    opened_at: Monotonic
    deadline: Monotonic
    missed: int = 0
    heard: set[NodeName] = field(default_factory=set)
    absent: dict[NodeName, Absence] = field(default_factory=dict)
    finished: set[NodeName] = field(default_factory=set)
    epsilon: float = 0.0

    @property
    def round(self) -> Round:
        """The round number."""
        return self.agenda.round

    def hear(self, member: NodeName, message: Participation | UpdateReady) -> None:
        """Record a member's status message."""
        match message:
            case Participation(absence=why):
                self.heard.add(member)
                self.absent.pop(member, None)
                self.absent |= {member: why} if why else {}
            case UpdateReady(epsilon=epsilon):
                self.finished.add(member)
                # No correct site exceeds the budget, and a committed sum has the epsilon of its cohort.
                if self.agenda.locked is None:
                    self.epsilon = max(self.epsilon, min(epsilon, self.agenda.study.privacy.epsilon or 0.0))


STUCK_S = 15.0
"""The time after which a stalled study yields to another one, or the round's deadline if that is earlier.

It is long enough for a failed training to be retried first.
"""


class RoundMembers:
    """The voting members and their liveness, as seen by the leader.

    Attributes:
        byzantine: the number of Byzantine members that consensus tolerates.
        shutdown_reasons: the reasons that offline members gave when they shut down.
        study: the study of the current or next round.

    Args:
        node: the leader itself, which is always live.
    """

    def __init__(self, node: NodeName, members: frozenset[NodeName]) -> None:
        self._node = node
        self.members = members
        self.liars = 0
        self.live_peers: frozenset[NodeName] = frozenset()
        self.left_because: dict[NodeName, Absence] = {}
        self.study: Study | None = None

    def set_members(self, members: frozenset[NodeName], liars: int) -> None:
        """Replace the set of voting members."""
        self.members, self.liars = members, liars
        self.live_peers &= members

    def set_live(self, live: frozenset[NodeName]) -> None:
        """Replace the set of live peers, and clear the shutdown reasons of those that have returned."""
        live = live & self.members - {self._node}
        came = live - self.live_peers
        self.live_peers = live
        self.left_because = {member: why for member, why in self.left_because.items() if member not in came}

    @property
    def me(self) -> frozenset[NodeName]:
        """The leader as a set, for counting replicas; empty if it is being removed from the cluster."""
        return self.members & {self._node}

    @property
    def quorum(self) -> int:
        """The number of members that must store a proposed model before it can be committed."""
        return quorum(len(self.members), self.liars)

    @property
    def updates_needed(self) -> int:
        """The number of updates that a round needs."""
        return self.quorum if self.study is None else self.study.updates_needed(len(self.members))

    def expected(self, round_: Attendance, answered: int) -> int:
        """Return the number of updates that the round expects.

        ``received`` can exceed the number of awaited members if a node went offline after sending its update.
        """
        return max(len(self._awaited(round_)), answered)

    def shortage(self, round_: Attendance, answered: int) -> str:
        """Return a status suffix if fewer updates are possible than the study's privacy needs; otherwise empty."""
        least = 1 if self.study is None else self.study.privacy.least_updates
        if self.quorum <= self._possible(round_, answered) < least:
            return f"; it needs updates from {least} sites, or one site could derive another's"
        return ""

    def lacks_willing(self, round_: Attendance, answered: int, now: Monotonic) -> bool:
        """Return whether the round is short of its quorum only because of missing approvals or failing tasks.

        The sites first get a grace period in which to report and to retry.
        """
        unwilling = sum(why in ("approval", "task") for why in round_.absent.values())
        expected = self._possible(round_, answered)
        had_time = round_.missed or now >= round_.opened_at + STUCK_S
        return bool(had_time) and expected < self.updates_needed <= expected + unwilling

    def training(self, round_: Attendance) -> frozenset[NodeName]:
        """Return the awaited nodes that have not finished their updates."""
        return self._awaited(round_) - round_.finished

    def _awaited(self, round_: Attendance) -> frozenset[NodeName]:
        """Return the members that the round waits for until its deadline: normally the available ones.

        An evaluation-only study has a single round, so it also waits for sites that are restarting or yet to approve.
        """
        agenda = round_.agenda
        return self.members - agenda.refused if agenda.study.only_judges else self.able(round_)

    def _possible(self, round_: Attendance, answered: int) -> int:
        """Return the number of possible updates: one per live node that can train, including the leader."""
        return max(len(self.able(round_)), answered)

    def absent(self, round_: Attendance, before: Mapping[NodeName, Absence]) -> dict[NodeName, Absence]:
        """Return the members that can't send an update, with their reasons.

        ``previous`` holds the absences of the previous round. Each carries over until its member reports; otherwise
        every round would start by showing all members as healthy. Offline reasons come from the leader's own view.
        """
        silent = self.members - round_.heard
        unheard = {member: why for member, why in before.items() if member in silent and why not in AWAY}
        return {**unheard, **self.out_of_reach(), **round_.absent}

    @property
    def up(self) -> frozenset[NodeName]:
        """The live members, including the leader."""
        return self.live_peers | self.me

    def out_of_reach(self) -> dict[NodeName, Absence]:
        """Return the offline members, with their reasons."""
        return {
            member: self.left_because.get(member, "down") for member in self.members - self.live_peers - {self._node}
        }

    def able(self, round_: Attendance) -> frozenset[NodeName]:
        """Return the live nodes that can train."""
        return (self.live_peers | {self._node}) - round_.absent.keys()
