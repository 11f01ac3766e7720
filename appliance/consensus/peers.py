"""Which peers are up: those from which anything authentic came lately. Pure."""

from collections.abc import Collection, Mapping

from appliance.common.ids import Monotonic, NodeName
from appliance.common.settings import Member

PING_AFTER = 0.5, 2.0
"""Seconds after the last word to a peer, when a ping goes to it: with few peers, and with many."""

PINGS_PER_S = 20
"""Pings that a node with 40 peers or fewer sends at most: a cluster's pings grow with the square of its nodes."""

PAUSES_UP = 4
"""A peer counts as up for so many pauses between pings after its last word: three pings may be lost."""


class Liveness:
    """When each peer was last heard, and last told anything."""

    def __init__(self, peers: Collection[NodeName], now: Monotonic) -> None:
        self._heard: dict[NodeName, Monotonic] = {}
        self._told: dict[NodeName, Monotonic] = {}
        self.set_peers(peers, now)

    def set_peers(self, peers: Collection[NodeName], now: Monotonic) -> None:
        """Watch these peers from now on."""
        least, most = PING_AFTER
        self._pause = max(least, min(len(peers) / PINGS_PER_S, most))
        self._heard = {peer: heard for peer, heard in self._heard.items() if peer in peers}
        self._told = {peer: self._told.get(peer, Monotonic(now - self._pause)) for peer in sorted(peers)}

    def heard(self, peer: NodeName, now: Monotonic) -> None:
        if peer in self._told:
            self._heard[peer] = now

    def doubt(self, peer: NodeName, silent_s: float, now: Monotonic) -> None:
        """Count a peer as down until it is heard again, if it was silent for ``silent_s`` seconds."""
        if now - self._heard.get(peer, now) >= silent_s:
            self._heard.pop(peer, None)

    def told(self, peer: NodeName, now: Monotonic) -> None:
        if peer in self._told:
            self._told[peer] = now

    def live(self, now: Monotonic) -> frozenset[NodeName]:
        """Return the peers that are up."""
        up_for_s = PAUSES_UP * self._pause
        return frozenset(peer for peer, heard in self._heard.items() if now - heard <= up_for_s)

    def to_ping(self, now: Monotonic) -> list[NodeName]:
        """Return the peers to which a ping is due."""
        return [peer for peer, told in self._told.items() if now >= told + self._pause]

    @property
    def next_ping(self) -> Monotonic:
        """When the next ping is due; never without peers."""
        return Monotonic(min(self._told.values(), default=Monotonic(float("inf"))) + self._pause)


# With whom a node exchanges messages: the members, and for a while those that have left. Pure.


FAREWELL_S = 60.0
"""Seconds for which a removed node is still heard. If it missed its removal, it asks for votes, and is told."""


class PeerAddresses:
    """Where each of them is reached."""

    def __init__(self) -> None:
        self._members: dict[NodeName, Member] = {}
        self._left: dict[NodeName, tuple[Member, Monotonic]] = {}

    def set_members(self, members: Mapping[NodeName, Member], now: Monotonic) -> None:
        """These are the members now."""
        until = Monotonic(now + FAREWELL_S)
        left = {**self._left, **{name: (member, until) for name, member in self._members.items()}}
        self._left = {name: place for name, place in left.items() if name not in members}
        self._members = dict(members)

    def expire(self, now: Monotonic) -> bool:
        """Forget those that left long ago; say whether there were any."""
        staying = {name: (member, until) for name, (member, until) in self._left.items() if now < until}
        expired, self._left = len(staying) < len(self._left), staying
        return expired

    @property
    def places(self) -> dict[NodeName, Member]:
        return {**{name: member for name, (member, _) in self._left.items()}, **self._members}
