"""Who counts in a round: the members, which of them are live, and how many are needed."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from appliance.common.absence import AWAY, Absence
from appliance.common.ids import Monotonic, NodeName, Round
from appliance.common.quorum import quorum
from appliance.common.study import Study
from appliance.protocol.messages import Participation, UpdateReady
from appliance.rounds.plan import RoundPlan

# What the members have said of a round: who takes part, who can't, and who has finished.


@dataclass(slots=True)
class Attendance:
    """How the members stand in a round.

    Attributes:
        agenda: what the round is about.
        missed: how many deadlines this round has reached below its quorum.
        heard: nodes that said whether they can take part.
        absent: those that can't, and why.
        finished: nodes that said that their update is finished; this doesn't tell which update is whose.
        epsilon: how much the study has told of a site's rows: the largest that a site reports.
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
        """Its number."""
        return self.agenda.round

    def hear(self, member: NodeName, message: Participation | UpdateReady) -> None:
        """Take in how a member stands in this round."""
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
"""After this time a study that can't go on makes room for another one; a round does so at its deadline if that is
sooner. A failed training is tried again before."""


class RoundMembers:
    """The voting members, as the leader sees them.

    Attributes:
        liars: how many members may lie, as consensus counts.
        left: what the members that are down said when they ended.
        study: the one whose rounds are open, or to come.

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
        """Count among these from now on."""
        self.members, self.liars = members, liars
        self.live_peers &= members

    def set_live(self, live: frozenset[NodeName]) -> None:
        """These nodes are live."""
        live = live & self.members - {self._node}
        came = live - self.live_peers
        self.live_peers = live
        self.left_because = {member: why for member, why in self.left_because.items() if member not in came}

    @property
    def me(self) -> frozenset[NodeName]:
        """The leader, as one of those whose disks count; nobody if it is being removed."""
        return self.members & {self._node}

    @property
    def quorum(self) -> int:
        """How many members must hold a proposed model, so that consensus can commit it."""
        return quorum(len(self.members), self.liars)

    @property
    def updates_needed(self) -> int:
        """How many updates a round needs."""
        return self.quorum if self.study is None else self.study.updates_needed(len(self.members))

    def expected(self, round_: Attendance, answered: int) -> int:
        """Return how many updates are waited for.

        More have ``answered`` if a node went silent after it had sent its update.
        """
        return max(len(self._awaited(round_)), answered)

    def shortage(self, round_: Attendance, answered: int) -> str:
        """Say, for an operator, that so few updates can come that the study's privacy forbids to use them."""
        least = 1 if self.study is None else self.study.privacy.least_updates
        if self.quorum <= self._possible(round_, answered) < least:
            return f"; it needs the updates of {least} sites, or one could calculate another's"
        return ""

    def lacks_willing(self, round_: Attendance, answered: int, now: Monotonic) -> bool:
        """Tell whether a round lacks just the sites that have not approved its study, or whose task fails.

        They have time to say so, and to try again.
        """
        unwilling = sum(why in ("approval", "task") for why in round_.absent.values())
        expected = self._possible(round_, answered)
        had_time = round_.missed or now >= round_.opened_at + STUCK_S
        return bool(had_time) and expected < self.updates_needed <= expected + unwilling

    def training(self, round_: Attendance) -> frozenset[NodeName]:
        """Return the nodes that are waited for and have not finished their updates."""
        return self._awaited(round_) - round_.finished

    def _awaited(self, round_: Attendance) -> frozenset[NodeName]:
        """Return the members whose updates a round waits for until its deadline: those that can come.

        A study that only judges has no later round for a site that is restarted or has yet to approve it.
        """
        agenda = round_.agenda
        return self.members - agenda.refused if agenda.study.only_judges else self.able(round_)

    def _possible(self, round_: Attendance, answered: int) -> int:
        """Return how many updates can come: one from each live node that can train, the leader among them."""
        return max(len(self.able(round_)), answered)

    def absent(self, round_: Attendance, before: Mapping[NodeName, Absence]) -> dict[NodeName, Absence]:
        """Return the members from which no update can come, and why.

        ``before``: who was absent in the last round. That holds until a member reports: else each round would begin
        with the news that all are well. Whether a member is still down, the leader sees for itself.
        """
        silent = self.members - round_.heard
        unheard = {member: why for member, why in before.items() if member in silent and why not in AWAY}
        return {**unheard, **self.out_of_reach(), **round_.absent}

    @property
    def up(self) -> frozenset[NodeName]:
        """The members that are up, the leader among them."""
        return self.live_peers | self.me

    def out_of_reach(self) -> dict[NodeName, Absence]:
        """Return the members that are down, and why."""
        return {
            member: self.left_because.get(member, "down") for member in self.members - self.live_peers - {self._node}
        }

    def able(self, round_: Attendance) -> frozenset[NodeName]:
        """Return the nodes that are up and can train."""
        return (self.live_peers | {self._node}) - round_.absent.keys()
