"""Whom a node follows, and how long it protects that leader (thesis, 4.2.3)."""

from appliance.raft.chain import BEGINNING
from appliance.raft.messages import Vote
from appliance.words.ids import Monotonic, NodeName, Term
from appliance.words.settings import Consensus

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
