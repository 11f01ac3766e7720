"""How many members must agree."""

from collections.abc import Sequence
from typing import TypeVar

Number = TypeVar("Number", int, float)


def liars_borne(members: int) -> int:
    """Return how many of ``members`` may do whatever their keys allow: less than a third."""
    return (members - 1) // 3


def quorum(members: int, liars: int) -> int:
    """Return how many of ``members`` must agree. Two quorums share at least one member that doesn't lie.

    Without liars that is the paper's majority (5.2).
    """
    return (members + liars) // 2 + 1


def blocking_set(members: int, liars: int) -> int:
    """Return the size of the smallest set that shares a correct member with every quorum."""
    return members - quorum(members, liars) + liars + 1


def reached(values: Sequence[Number], needed: int) -> Number:
    """Return the largest value that ``needed`` of ``values`` have reached."""
    return sorted(values, reverse=True)[needed - 1]
