"""Tracks which peers are up."""

from collections.abc import Collection
from typing import Literal

from appliance.common.absence_reasons import format_names
from appliance.common.ids import Monotonic, NodeName


class PeerLiveness:
    """Tracks whether each peer is up or down, and since when, as seen from this node."""

    def __init__(self, peers: tuple[NodeName, ...], now: Monotonic) -> None:
        """All peers start as down."""
        self._since = dict.fromkeys(peers, now)
        self.live: frozenset[NodeName] = frozenset()
        """The peers that are up."""

    def set_peers(self, peers: Collection[NodeName], now: Monotonic) -> None:
        """Replace the set of tracked peers. A new peer starts as down."""
        self._since = {peer: self._since.get(peer, now) for peer in peers}
        self.live &= self._since.keys()

    def observe(self, live: frozenset[NodeName], now: Monotonic) -> tuple[frozenset[NodeName], frozenset[NodeName]]:
        """Record the live peers; return the peers that came up and the peers that went down.

        Untracked peers are ignored: consensus still hears briefly from a node that is being removed.
        """
        live &= self._since.keys()
        came_up = live - self.live
        went_down = self.live - live

        for peer in came_up | went_down:
            self._since[peer] = now
        self.live = live
        return came_up, went_down

    def describe_down(self, now: Monotonic) -> str:
        """Return a text such as "node3 and node4 down for 40 s", or "" if all peers are up."""
        down = [peer for peer in sorted(self._since) if peer not in self.live]
        if not down:
            return ""
        longest = max(now - self._since[peer] for peer in down)
        return f"{format_names(down)} down for {longest:.0f} s"

    def states(self) -> dict[NodeName, Literal["up", "down"]]:
        return {peer: "up" if peer in self.live else "down" for peer in sorted(self._since)}
