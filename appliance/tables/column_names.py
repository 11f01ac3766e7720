"""Helpers for headers with empty or repeated names."""

from collections.abc import Sequence


def deduplicate_names(names: Sequence[str]) -> list[str]:
    """Make names unique by appending the column number to empty or repeated ones."""
    seen = dict[str, None]()
    for index, name in enumerate(names, start=1):
        candidate = name
        while not candidate or candidate in seen:
            candidate = f"{candidate or 'column'} {index}"
        seen[candidate] = None
    return list(seen)


def group_indices(names: Sequence[str]) -> dict[str, list[int]]:
    """Return the indices at which each name occurs."""
    groups = dict[str, list[int]]()
    for index, name in enumerate(names):
        groups.setdefault(name, []).append(index)
    return groups
