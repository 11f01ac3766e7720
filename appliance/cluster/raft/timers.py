"""The election timeout (Raft paper, 5.2), and the leader's lease (leader stickiness; Raft thesis, 4.2.3)."""

import random

from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.messages import Vote
from appliance.common.ids import Monotonic, NodeName, Term
from appliance.protocol.settings import Consensus

ABSTAIN_TIMEOUTS = 4
"""The time, in election timeouts, for which a node does not campaign after resigning. An election takes about two."""

LAST_LEADER_DELAY_TIMEOUTS = 0.5
"""The extra time, in election timeouts, that the previous leader waits before it campaigns, so leadership rotates."""

DISCONNECT_GRACE_TIMEOUTS = 0.1
"""The time, in election timeouts, for which followers wait for a disconnected leader to reconnect."""

STAGGER_TIMEOUTS = 0.1
"""The delay, in election timeouts, between successive candidates, since all followers notice a crash at once."""


class ElectionTimeout:
    """The randomized election timer.

    Attributes:
        due: the time at which the node campaigns, unless it hears from a leader first.
    """

    def __init__(self, *, node: NodeName, log: Log, settings: Consensus, random: random.Random, now: Monotonic) -> None:
        self.due = now
        self._node = node
        self._log = log
        self._timeout_s = settings.election_timeout_s
        self._random = random
        self._abstain_until = now

    def restart(self, now: Monotonic) -> None:
        """Restart the timer with a new random duration, to avoid split votes."""
        factor = 1 + self._random.random()
        if self._log.turns.last_leader == self._node:
            factor += LAST_LEADER_DELAY_TIMEOUTS

        is_sole_voter = self._log.membership.voters.keys() == {self._node}  # a sole voter must not abstain
        start = now if is_sole_voter else max(now, self._abstain_until)
        self.due = Monotonic(start + factor * self._timeout_s)

    def shorten(self, now: Monotonic) -> None:
        """Shorten the timer because the leader has probably crashed. Nodes that have led less often campaign first."""
        turns = self._log.turns
        candidates = self._log.membership.voters.keys() - {turns.last_leader}
        order = sorted(candidates, key=turns.rotation_key)
        rank = order.index(self._node) if self._node in order else len(order)

        jitter = self._random.random() / 2
        delay_timeouts = DISCONNECT_GRACE_TIMEOUTS + STAGGER_TIMEOUTS * (rank + jitter)
        early_due = max(now + delay_timeouts * self._timeout_s, self._abstain_until)
        self.due = Monotonic(min(self.due, early_due))

    def abstain(self, now: Monotonic) -> None:
        """Suspend campaigning for a while, because this node resigned."""
        self._abstain_until = Monotonic(now + ABSTAIN_TIMEOUTS * self._timeout_s)


MAX_LEASE_PERIODS = 2
"""The maximum duration of a lease, in multiples of ``consensus.period_s``, the time after which a leader resigns."""


class Lease:
    """The leader's lease, as seen by a follower. While it holds, this node grants no votes or pre-votes.

    Attributes:
        leader: the current leader, which may be this node; None if unknown.
        term: the latest leader's term. It is below this node's own term if the node entered a later one in a failed
            election. The node then replicates the log without signing.
        election_point: the prepared point in the leader's election QC. The log must match it before this node signs.
        grace_s: the time for which a leader may be silent or disconnected, beyond the election timeout.
    """

    def __init__(self, settings: Consensus, now: Monotonic) -> None:
        self.leader: NodeName | None = None
        self.term: Term = 0
        self.election_point = GENESIS
        self.grace_s = 0.0

        self._settings = settings
        self._renewed_at = now
        self._released_until = now
        """During a leadership transfer, heartbeats don't make the lease hold before this time."""
        self._followed: tuple[Term, NodeName] | None = None
        self._followed_since = now
        self._is_revoked = False
        self._banned: tuple[Term, NodeName] | None = None
        """The term and name of the last leader that this node caught violating the protocol."""

    def holds(self, now: Monotonic) -> bool:
        """Return whether the leader was heard from recently, and its lease is not released, revoked or too old."""
        if self.leader is None or now < self._released_until:
            return False
        expires_at = self._renewed_at + self._settings.election_timeout_s + self.grace_s
        return now < expires_at and not self._is_exhausted(now)

    def _is_exhausted(self, now: Monotonic) -> bool:
        """Return whether the lease can't be renewed, because it is revoked or past its maximum duration."""
        max_duration_s = MAX_LEASE_PERIODS * self._settings.period_s
        return self._is_revoked or now >= self._followed_since + max_duration_s

    def is_held_by(self, term: Term, node: NodeName) -> bool:
        """Return whether this node follows the given node as the leader of the given term."""
        return term == self.term and node == self.leader

    def may_follow(self, term: Term, node: NodeName, now: Monotonic) -> bool:
        """Return whether this node may start to follow the given leader."""
        if self.is_held_by(term, node) or self.is_banned(term, node):
            return False
        if term == self.term:
            return not self.holds(now)
        return term > self.term

    def follow(self, leader: NodeName, vote: Vote, now: Monotonic) -> None:
        """Start to follow a leader. ``vote`` is from its election QC."""
        self.leader = leader
        self.term = vote.term
        self.election_point = vote.point

        leadership = (vote.term, leader)
        if leadership != self._followed:
            self._followed = leadership
            self._followed_since = now
            self._is_revoked = False
        self._renewed_at = now

    def renew(self, now: Monotonic) -> bool:
        """Renew the lease on a message from the leader. Return False if it is revoked or past its maximum duration."""
        if self._is_exhausted(now):
            return False
        self._renewed_at = now
        return True

    def expire(self, now: Monotonic) -> None:
        """Expire the lease until the next message from the leader, which has probably crashed."""
        self._renewed_at = Monotonic(now - self._settings.election_timeout_s)

    def release(self, now: Monotonic) -> None:
        """Suspend the lease for an election timeout, because the leader is transferring leadership."""
        self._released_until = Monotonic(now + self._settings.election_timeout_s)

    def revoke(self) -> None:
        """Stop honouring the lease, regardless of heartbeats."""
        self._is_revoked = True

    def restore(self) -> None:
        """Undo ``revoke``. ``MAX_LEASE_PERIODS`` still counts from when this node started to follow."""
        self._is_revoked = False

    def ban(self, term: Term, node: NodeName) -> None:
        """Refuse to follow this leader in this term, because it violated the protocol."""
        self._banned = term, node

    def is_banned(self, term: Term, node: NodeName) -> bool:
        return (term, node) == self._banned
