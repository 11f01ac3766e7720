"""Finds the transforms of a dataset that have their own random generator, as MONAI's do.

Each forked worker copies such a generator, and would draw the same numbers in every epoch.
"""

import itertools
from collections.abc import Iterable
from types import ModuleType
from typing import Any

_MAX_DEPTH = 6
"""Allows for a task's wrapper around a ``Subset`` of a ``ConcatDataset``."""
_MAX_ITEMS = 100
"""A longer list holds samples, not datasets or transforms."""


def find_random_transforms(dataset: object) -> list[Any]:
    """Return the objects with the method ``set_random_state`` that a dataset refers to."""
    found = []
    seen = set()
    level = [dataset]
    for _ in range(_MAX_DEPTH):
        next_level: list[object] = []
        for item in level:
            if id(item) in seen or isinstance(item, ModuleType | type):
                continue
            seen.add(id(item))
            if hasattr(type(item), "set_random_state"):
                found.append(item)
                if callable(item):  # a composed transform seeds its parts, but a dataset may not
                    continue
            next_level += itertools.islice(_parts(item), _MAX_ITEMS)
        level = next_level
    return found


def _parts(item: object) -> Iterable[object]:
    if isinstance(item, list | tuple):
        return item
    attributes = item if isinstance(item, dict) else getattr(item, "__dict__", {})
    return attributes.values()
