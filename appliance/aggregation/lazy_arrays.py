"""Flat arrays that are read chunk by chunk, so that a model need not be in memory as a whole."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array, tensor_buffers
from appliance.common.zero_copy import Buffer
from appliance.protocol.model_metadata import ModelLayout

CHUNK_SIZE = 1 << 15
"""Elements per chunk. It bounds float64 temporaries to 256 KiB each, which fits in the CPU cache."""


class LazyArray(Protocol):
    """An immutable one-dimensional array of any dtype that is read by slicing. A flat NumPy array qualifies."""

    def __len__(self) -> int:
        """Return the number of elements."""

    def __getitem__(self, chunk: slice, /) -> NDArray[Any]:
        """Read a slice from ``chunk_slices``, or a part of one. The result has shape (stop - start,)."""


class LazyFloatArray(LazyArray, Protocol):
    """A ``LazyArray`` of float32."""

    def __getitem__(self, chunk: slice, /) -> NDArray[np.float32]:
        """See ``LazyArray``."""


@dataclass(frozen=True, slots=True, eq=False)
class CombinedArray:
    """An array that is computed on access from a base array and an update.

    Attributes:
        combine: computes a chunk from the corresponding chunks of ``base`` and ``update``.
    """

    base: LazyFloatArray
    update: LazyArray
    combine: Callable[[NDArray[np.float32], NDArray[Any]], NDArray[np.float32]]

    def __len__(self) -> int:
        return len(self.update)

    def __getitem__(self, chunk: slice, /) -> NDArray[np.float32]:
        return self.combine(self.base[chunk], self.update[chunk])


Weights = Mapping[str, LazyFloatArray]
"""A model's flattened tensors, by name."""


@dataclass(frozen=True, slots=True, eq=False)
class StoredArray:
    """A ``LazyArray`` of ``count`` values from the byte offset ``start``. ``read`` returns a range of bytes."""

    read: Callable[[slice], bytes | memoryview]
    start: int
    count: int
    dtype: np.dtype[Any]

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, chunk: slice, /) -> NDArray[Any]:
        begin = self.start + chunk.start * self.dtype.itemsize
        end = self.start + chunk.stop * self.dtype.itemsize
        content = self.read(slice(begin, end))
        return np.frombuffer(content, self.dtype)


def read_weights(content: Buffer, *layouts: ModelLayout) -> Weights:
    """Return the tensors of a serialized float32 model. Reads only its header; raises like ``serialization.parse``."""
    dtype = np.dtype("<f4")
    weights = {}
    for name, buffer in tensor_buffers(content, *layouts).items():
        count = len(buffer) // dtype.itemsize
        weights[name] = StoredArray(read=buffer.__getitem__, start=0, count=count, dtype=dtype)
    return weights


def flatten_arrays(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Flatten each array. Contiguous arrays are not copied."""
    return {name: array.reshape(-1) for name, array in arrays.items()}


def chunk_slices(count: int, chunk_size: int = CHUNK_SIZE) -> Iterator[slice]:
    """Yield consecutive slices of at most ``chunk_size`` elements that cover ``count`` elements."""
    return (slice(start, min(start + chunk_size, count)) for start in range(0, count, chunk_size))
