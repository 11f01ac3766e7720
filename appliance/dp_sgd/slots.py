"""Computes several samples at once, such that no sample influences how another one is computed.

A kernel's rounding depends on the shape of a batch and on a row's position in it, and crafted weights can amplify that
to a whole clipped gradient. Chunks therefore have a fixed, public size, and each sample draws its slot in a chunk
secretly and independently. A shuffle would not do: in it, one more sample displaces others.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import torch

from appliance.dp_sgd.secure_random import SecureRandom

OUT_OF_MEMORY = (MemoryError, torch.OutOfMemoryError)
"""Failures of the machine, for which no sample is omitted."""

_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class Chunk:
    """Samples that are computed together.

    Attributes:
        size: the number of slots.
        occupants: for each occupied slot, the index of its sample.
    """

    size: int
    occupants: dict[int, int]

    def fill(self) -> list[int]:
        """Return a sample's index for each slot. Empty slots get a copy, whose result the caller must discard."""
        filler = next(iter(self.occupants.values()))
        return [self.occupants.get(slot, filler) for slot in range(self.size)]

    def halve(self) -> list["Chunk"]:
        """Return two chunks of the same size, with half of the samples each, in the same slots."""
        occupants = list(self.occupants.items())
        middle = len(occupants) // 2
        return [Chunk(self.size, dict(half)) for half in (occupants[:middle], occupants[middle:])]


def draw_chunks(num_samples: int, size: int, rng: SecureRandom) -> list[Chunk]:
    """Draw a slot for each sample, and put the sample in the first chunk in which that slot is free."""
    chunks: list[Chunk] = []
    next_free = [0] * size
    for index, slot in enumerate(rng.integers(num_samples, size).tolist()):
        if next_free[slot] == len(chunks):
            chunks.append(Chunk(size, {}))
        chunks[next_free[slot]].occupants[slot] = index
        next_free[slot] += 1
    return chunks


def expected_chunks(batch_size: float, size: int) -> float:
    """Estimate the number of chunks of a batch, which is the number of samples that have drawn the fullest slot."""
    mean = batch_size / size
    return mean + 0.8 * math.sqrt(2 * mean * math.log(size)) + 0.2 * math.log(size)


def compute_chunks(
    chunks: list[Chunk], compute: Callable[[Chunk], _Result], on_failure: Callable[[int, Exception], None]
) -> Iterator[_Result]:
    """Yield the results of chunks. One that fails is halved, until ``on_failure`` gets a single sample's index."""
    pending = list(chunks)
    while pending:
        chunk = pending.pop()
        try:
            result = compute(chunk)
        except OUT_OF_MEMORY:
            raise
        except Exception as error:  # a user's code may raise anything
            if len(chunk.occupants) == 1:
                (index,) = chunk.occupants.values()
                on_failure(index, error)
            else:
                pending += chunk.halve()
        else:
            yield result
