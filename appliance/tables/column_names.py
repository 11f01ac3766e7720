"""Helpers for headers with empty or repeated names."""

from collections.abc import Sequence


def deduplicate_names(names: Sequence[str]) -> list[str]:
    """Make names unique by appending the column number to empty or repeated names."""
    seen = dict[str, None]()  # an ordered set
    for index, name in enumerate(names, start=1):
        candidate = name or f"column {index}"
        while candidate in seen:
            candidate = f"{candidate} {index}"
        seen[candidate] = None
    return list(seen)


def group_indices(names: Sequence[str]) -> dict[str, list[int]]:
    """Return the indices at which each name occurs."""
    groups = dict[str, list[int]]()
    for index, name in enumerate(names):
        groups.setdefault(name, []).append(index)
    return groups
