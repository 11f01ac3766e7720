"""Quorum sizes for crash and Byzantine fault tolerance."""

from collections.abc import Sequence
from typing import TypeVar

Number = TypeVar("Number", int, float)


def max_byzantine(members: int) -> int:
    """Return f, the number of Byzantine nodes that a cluster of n members tolerates: n >= 3f + 1."""
    return (members - 1) // 3


def quorum(members: int, byzantine: int) -> int:
    """Return the quorum size, such that any two quorums intersect in at least one correct member.

    With no Byzantine nodes this is a simple majority (Raft paper, 5.2).
    """
    return (members + byzantine) // 2 + 1


def blocking_set(members: int, byzantine: int) -> int:
    """Return the size of the smallest set that shares a correct member with every quorum."""
    return members - quorum(members, byzantine) + byzantine + 1


def quorum_value(values: Sequence[Number], needed: int) -> Number:
    """Return the largest value that at least ``needed`` of ``values`` reach or exceed."""
    return sorted(values, reverse=True)[needed - 1]
