"""Whom a node follows, and how long it protects that leader (thesis, 4.2.3)."""

import random

from appliance.common.ids import Monotonic, NodeName, Term
from appliance.common.settings import Consensus
from appliance.raft.hash_chain import BEGINNING
from appliance.raft.log import Log
from appliance.raft.messages import Vote

# The election timeout (paper, 5.2).


ABSTENTION = 4
"""Election timeouts for which a node that resigned does not stand: the others need about two to elect."""

COURTESY = 0.5
"""Election timeouts that the node which led last waits longer than the others, so that turns are shared."""

NOTICE = 0.1
"""Election timeouts between a leader's death and the first candidate: time to hear that it was only the network."""

STAGGER = 0.1
"""Election timeouts between one candidate and the next: all notice the death at once, and each alone would win."""


class ElectionTimeout:
    """When a node stands for election next.

    Attributes:
        due: it stands then, unless it hears a leader before.
    """

    def __init__(self, *, node: NodeName, log: Log, settings: Consensus, random: random.Random, now: Monotonic) -> None:
        self.due = now
        self._node = node
        self._log = log
        self._timeout_s = settings.election_timeout_s
        self._random = random
        self._abstain_until = now

    def restart(self, now: Monotonic) -> None:
        """Begin it anew, with another random length, against split votes."""
        spread = 1 + self._random.random()
        if self._log.turns.last_leader == self._node:
            spread += COURTESY
        is_alone = self._log.membership.voters.keys() == {self._node}  # then it would leave the lead to nobody
        self.due = Monotonic((now if is_alone else max(now, self._abstain_until)) + spread * self._timeout_s)

    def hurry(self, now: Monotonic) -> None:
        """The leader has probably died: stand soon. The nodes do so one after another; who has led least begins."""
        turns, voters = self._log.turns, self._log.membership.voters
        order = sorted(voters.keys() - {turns.last_leader}, key=lambda name: (turns.of(name), name))
        place = order.index(self._node) if self._node in order else len(order)
        soon = now + (NOTICE + STAGGER * (place + self._random.random() / 2)) * self._timeout_s
        self.due = Monotonic(min(self.due, max(soon, self._abstain_until)))

    def abstain(self, now: Monotonic) -> None:
        """Do not stand for a while: this node resigned."""
        self._abstain_until = Monotonic(now + ABSTENTION * self._timeout_s)


PERIODS = 2
"""Periods after which the others no longer protect a leader that does not resign."""


class Lease:
    """While it holds, this node helps nobody else to lead.

    Attributes:
        leader: whom this node follows, or itself if it leads; None if it knows no leader.
        term: of the latest leader. Less than this node's own term if it has voted in a later election, which nobody
            won: then it reads along.
        base: the mark that the leader's voters named: the log must lead there before this node signs for it.
    """

    def __init__(self, settings: Consensus, now: Monotonic) -> None:
        self.leader: NodeName | None = None
        self.term: Term = 0
        self.base = BEGINNING
        self._settings = settings
        self._heard = now
        self._released_until = now
        """The leader hands over: until then its heartbeats protect it no longer."""
        self._followed: tuple[Term, NodeName] | None = None
        self._followed_since = now
        self._is_forsaken = False
        self._disowned: tuple[Term, NodeName] | None = None
        """A leader that this node caught lying, in that term."""

    def holds(self, now: Monotonic) -> bool:
        """Say whether this node protects its leader: it hears that one, and has not followed it for too long."""
        is_heard = now < self._heard + self._settings.election_timeout_s
        return self.leader is not None and now >= self._released_until and is_heard and not self._is_used_up(now)

    def _is_used_up(self, now: Monotonic) -> bool:
        return self._is_forsaken or now >= self._followed_since + PERIODS * self._settings.period_s

    def is_of(self, term: Term, node: NodeName) -> bool:
        """Say whether this node follows that one, as the leader of that term."""
        return (term, node) == (self.term, self.leader)

    def may_pass_to(self, term: Term, node: NodeName, now: Monotonic) -> bool:
        """Say whether this node may begin to follow another leader."""
        if self.is_of(term, node) or self.has_disowned(term, node):
            return False
        return term > self.term or (term == self.term and not self.holds(now))

    def follow(self, leader: NodeName, vote: Vote, now: Monotonic) -> None:
        """Begin to follow a leader, for which a quorum has given this vote."""
        self.leader, self.term, self.base = leader, vote.term, vote.mark
        if (vote.term, leader) != self._followed:
            self._followed, self._followed_since = (vote.term, leader), now
            self._is_forsaken = False
        self._heard = now

    def hear(self, now: Monotonic) -> bool:
        """Take in a word of the leader; False if it came too late to prolong the lease."""
        if self._is_used_up(now):
            return False
        self._heard = now
        return True

    def doubt(self, now: Monotonic) -> None:
        """The leader has probably died: protect it no longer, until it is heard again."""
        self._heard = Monotonic(now - self._settings.election_timeout_s)

    def release(self, now: Monotonic) -> None:
        """The leader hands over: its word does not protect it for an election timeout."""
        self._released_until = Monotonic(now + self._settings.election_timeout_s)

    def forsake(self) -> None:
        """Protect the leader no longer, whatever it says."""
        self._is_forsaken = True

    def restore(self) -> None:
        """Undo ``forsake``. The limit of ``PERIODS`` still counts from when this node began to follow."""
        self._is_forsaken = False

    def disown(self, term: Term, node: NodeName) -> None:
        """Never follow this leader again: it was caught lying."""
        self._disowned = term, node

    def has_disowned(self, term: Term, node: NodeName) -> bool:
        return (term, node) == self._disowned
