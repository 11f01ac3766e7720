"""Flat arrays that are read chunk by chunk, so that a model need not be in memory as a whole."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array

AT_ONCE = 1 << 15
"""Elements per chunk. It bounds float64 temporaries to 256 KiB each, which fits in the CPU cache."""


class Values(Protocol):
    """An immutable one-dimensional array of any dtype that is read by slicing. A flat NumPy array qualifies."""

    def __len__(self) -> int:
        """Return the number of elements."""

    def __getitem__(self, part: slice, /) -> NDArray[Any]:
        """Read a slice from ``chunk_slices``, or a part of one. The result has shape (stop - start,)."""


class Numbers(Values, Protocol):
    """A ``LazyArray`` of float32."""

    def __getitem__(self, part: slice, /) -> NDArray[np.float32]:
        """See ``LazyArray``."""


class Combined:
    """An array that is computed on access from a base array and an update.

    Args:
        combine: computes a chunk from the corresponding chunks of both.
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
"""A model's flattened tensors, by name."""


def in_memory(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Flatten each array. Contiguous arrays are not copied."""
    return {name: array.reshape(-1) for name, array in arrays.items()}


def parts(count: int, at_once: int = AT_ONCE) -> Iterator[slice]:
    """Yield consecutive slices of at most ``chunk_size`` elements that cover ``count`` elements."""
    return (slice(start, min(start + at_once, count)) for start in range(0, count, at_once))
