"""A model's numbers, read part by part: from arrays in memory, or from wherever else they are kept."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array

AT_ONCE = 1 << 15
"""Numbers at once: float64 temporaries of them (256 KiB each) stay in the processor's cache, and are bounded."""


class Values(Protocol):
    """A sequence of numbers of any type that doesn't change, such as an array of shape (count,)."""

    def __len__(self) -> int:
        """Return how many they are."""

    def __getitem__(self, part: slice, /) -> NDArray[Any]:
        """Return a part, of shape (stop - start,); ``part`` is one of ``parts``, or lies in one."""


class Numbers(Values, Protocol):
    """``Values`` that are float32."""

    def __getitem__(self, part: slice, /) -> NDArray[np.float32]:
        """As ``Values``."""


class Combined:
    """Numbers that are calculated from a base and an update of it when they are read.

    Args:
        combine: calculates a part from the same part of both.
    """

    def __init__(
        self, base: Numbers, update: Values, combine: Callable[[NDArray[np.float32], NDArray[Any]], NDArray[np.float32]]
    ) -> None:
        self._base = base
        self._update = update
        self._combine = combine

    def __len__(self) -> int:
        return len(self._update)

    def __getitem__(self, part: slice, /) -> NDArray[np.float32]:
        return self._combine(self._base[part], self._update[part])


Weights = Mapping[str, Numbers]
"""By the tensors' names."""


def in_memory(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return arrays of any shape as numbers in a row, without a copy if they are contiguous."""
    return {name: array.reshape(-1) for name, array in arrays.items()}


def parts(count: int, at_once: int = AT_ONCE) -> Iterator[slice]:
    """Yield slices that split ``count`` numbers, in order, into parts of ``at_once``."""
    return (slice(start, min(start + at_once, count)) for start in range(0, count, at_once))
