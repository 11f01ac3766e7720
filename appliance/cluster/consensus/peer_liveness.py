"""Peer tracking: a ping-based failure detector, and the addresses of current and recently removed members. Sans-I/O."""

import math
from collections.abc import Collection, Mapping

from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.settings import Member

PING_INTERVAL_RANGE_S = 0.5, 2.0
"""The idle time after which a peer is pinged: the minimum, for small clusters, and the maximum, for large ones."""

MAX_PINGS_PER_S = 20
"""A node's target ping rate, since a cluster's pings grow with the square of its size. Exceeded above 40 peers."""

LIVENESS_INTERVALS = 4
"""A peer counts as live for this many ping intervals after its last message, so three pings may be lost."""


class Liveness:
    """A failure detector. It tracks when a message was last received from, and last sent to, each peer."""

    def __init__(self, peers: Collection[NodeName], now: Monotonic) -> None:
        self.grace_s = 0.0
        """Extends the time for which a silent peer counts as live."""
        self._last_received: dict[NodeName, Monotonic] = {}
        self._last_sent: dict[NodeName, Monotonic] = {}
        self.set_peers(peers, now)

    def set_peers(self, peers: Collection[NodeName], now: Monotonic) -> None:
        """Set the peers to track, and scale the ping interval to their number."""
        min_interval_s, max_interval_s = PING_INTERVAL_RANGE_S
        target_interval_s = len(peers) / MAX_PINGS_PER_S
        self._ping_interval_s = max(min_interval_s, min(target_interval_s, max_interval_s))

        self._last_received = {peer: received_at for peer, received_at in self._last_received.items() if peer in peers}
        one_interval_ago = Monotonic(now - self._ping_interval_s)  # so that a new peer is pinged at once
        self._last_sent = {peer: self._last_sent.get(peer, one_interval_ago) for peer in sorted(peers)}

    def on_received(self, peer: NodeName, now: Monotonic) -> None:
        if peer in self._last_sent:
            self._last_received[peer] = now

    def suspect(self, peer: NodeName, silent_s: float, now: Monotonic) -> None:
        """Count a peer as down until its next message, if it has been silent for at least ``silent_s`` seconds."""
        received_at = self._last_received.get(peer, now)
        if now - received_at >= silent_s:
            self._last_received.pop(peer, None)

    def on_sent(self, peer: NodeName, now: Monotonic) -> None:
        if peer in self._last_sent:
            self._last_sent[peer] = now

    def live_peers(self, now: Monotonic) -> frozenset[NodeName]:
        """Return the peers that count as live."""
        timeout_s = LIVENESS_INTERVALS * self._ping_interval_s + self.grace_s
        return frozenset(peer for peer, received_at in self._last_received.items() if now - received_at <= timeout_s)

    def due_for_ping(self, now: Monotonic) -> list[NodeName]:
        """Return the peers that are due for a ping."""
        return [peer for peer, sent_at in self._last_sent.items() if now >= sent_at + self._ping_interval_s]

    @property
    def next_ping(self) -> Monotonic:
        """The time of the next ping; infinity without peers."""
        oldest_sent_at = min(self._last_sent.values(), default=math.inf)
        return Monotonic(oldest_sent_at + self._ping_interval_s)


REMOVAL_GRACE_S = 60.0
"""The time for which a removed node stays a peer, so that it can learn of its removal.

A node that missed its removal requests votes, and receives the committed membership change in reply.
"""


class PeerAddresses:
    """The addresses of the members, and of removed members during their grace period."""

    def __init__(self) -> None:
        self._members: dict[NodeName, Member] = {}
        self._removed: dict[NodeName, tuple[Member, Monotonic]] = {}
        """Each removed member's address, and the end of its grace period."""

    def set_members(self, members: Mapping[NodeName, Member], now: Monotonic) -> None:
        """Set the current members, and start the grace period of each member that was removed."""
        until = Monotonic(now + REMOVAL_GRACE_S)
        for name, member in self._members.items():
            if name not in members:
                self._removed[name] = (member, until)
        for name in members:
            self._removed.pop(name, None)
        self._members = dict(members)

    def expire(self, now: Monotonic) -> bool:
        """Drop removed members whose grace period is over, and return whether there were any."""
        remaining = {name: (member, until) for name, (member, until) in self._removed.items() if now < until}
        expired = len(remaining) < len(self._removed)
        self._removed = remaining
        return expired

    @property
    def addresses(self) -> dict[NodeName, Member]:
        removed = {name: member for name, (member, _) in self._removed.items()}
        return removed | self._members
