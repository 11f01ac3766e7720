"""Counts how many nodes are up, and how many an election needs. No other module counts them."""

from collections.abc import Collection
from typing import NamedTuple, Self

from appliance.operator.views import Status
from appliance.words.ids import NodeName
from appliance.words.quorum import quorum


class QuorumCount(NamedTuple):
    """Numbers of voting nodes. A new node votes once it has caught up."""

    up: int
    needed: int
    members: int

    @classmethod
    def of(cls, voters: Collection[NodeName], up: Collection[NodeName], liars: int = 0) -> Self:
        """Count those of ``voters`` that are up. ``liars``: how many of them may lie."""
        return cls(len(set(up).intersection(voters)), quorum(len(voters), liars), len(voters))

    @property
    def spare(self) -> int:
        """How many more may fail; if negative, how many must come back."""
        return self.up - self.needed


def votes(status: Status) -> QuorumCount:
    """Count the votes from a node's status."""
    up = [peer for peer, state in status.peers.items() if state == "up"]
    return QuorumCount.of(status.voters, [status.node, *up], status.liars)
