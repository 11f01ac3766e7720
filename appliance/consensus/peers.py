"""Peer tracking: a ping-based failure detector, and the addresses of current and recently removed members. Sans-I/O."""

from collections.abc import Collection, Mapping

from appliance.common.ids import Monotonic, NodeName
from appliance.common.settings import Member

PING_AFTER = 0.5, 2.0
"""The idle time after which a peer is pinged: the minimum, for small clusters, and the maximum, for large ones."""

PINGS_PER_S = 20
"""A node's ping rate limit, which holds for up to 40 peers. A cluster's pings grow with the square of its size."""

PAUSES_UP = 4
"""A peer counts as live for this many ping intervals after its last message, so three pings may be lost."""


class Liveness:
    """A failure detector. It tracks when a message was last received from, and last sent to, each peer."""

    def __init__(self, peers: Collection[NodeName], now: Monotonic) -> None:
        self._heard: dict[NodeName, Monotonic] = {}
        self._told: dict[NodeName, Monotonic] = {}
        self.set_peers(peers, now)

    def set_peers(self, peers: Collection[NodeName], now: Monotonic) -> None:
        """Set the peers to track, and scale the ping interval to their number."""
        least, most = PING_AFTER
        self._pause = max(least, min(len(peers) / PINGS_PER_S, most))
        self._heard = {peer: heard for peer, heard in self._heard.items() if peer in peers}
        self._told = {peer: self._told.get(peer, Monotonic(now - self._pause)) for peer in sorted(peers)}

    def heard(self, peer: NodeName, now: Monotonic) -> None:
        if peer in self._told:
            self._heard[peer] = now

    def doubt(self, peer: NodeName, silent_s: float, now: Monotonic) -> None:
        """Count a peer as down until its next message, if it has been silent for at least ``silent_s`` seconds."""
        if now - self._heard.get(peer, now) >= silent_s:
            self._heard.pop(peer, None)

    def told(self, peer: NodeName, now: Monotonic) -> None:
        if peer in self._told:
            self._told[peer] = now

    def live(self, now: Monotonic) -> frozenset[NodeName]:
        """Return the peers that count as live."""
        up_for_s = PAUSES_UP * self._pause
        return frozenset(peer for peer, heard in self._heard.items() if now - heard <= up_for_s)

    def to_ping(self, now: Monotonic) -> list[NodeName]:
        """Return the peers that are due for a ping."""
        return [peer for peer, told in self._told.items() if now >= told + self._pause]

    @property
    def next_ping(self) -> Monotonic:
        """The time of the next ping; infinity without peers."""
        return Monotonic(min(self._told.values(), default=Monotonic(float("inf"))) + self._pause)


FAREWELL_S = 60.0
"""How long a removed node stays a peer. If it missed its removal, it requests votes, and gets the certified change."""


class PeerAddresses:
    """The addresses of the members, and of removed members during their grace period."""

    def __init__(self) -> None:
        self._members: dict[NodeName, Member] = {}
        self._left: dict[NodeName, tuple[Member, Monotonic]] = {}

    def set_members(self, members: Mapping[NodeName, Member], now: Monotonic) -> None:
        """Set the current members, and start the grace period of those that are gone."""
        until = Monotonic(now + FAREWELL_S)
        left = {**self._left, **{name: (member, until) for name, member in self._members.items()}}
        self._left = {name: place for name, place in left.items() if name not in members}
        self._members = dict(members)

    def expire(self, now: Monotonic) -> bool:
        """Drop removed members whose grace period is over, and return whether there were any."""
        staying = {name: (member, until) for name, (member, until) in self._left.items() if now < until}
        expired, self._left = len(staying) < len(self._left), staying
        return expired

    @property
    def places(self) -> dict[NodeName, Member]:
        return {**{name: member for name, (member, _) in self._left.items()}, **self._members}
