"""Computes several samples at once, such that no sample influences how another one is computed.

A kernel's rounding depends on the shape of a batch and on a row's position in it, and crafted weights can amplify that
to a whole clipped gradient. Chunks therefore have a fixed, public size, and each sample draws its slot in a chunk
secretly and independently. A shuffle would not do: in it, one more sample displaces others.
"""

from dataclasses import dataclass

from appliance.dp_sgd.secure_random import SecureRandom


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
        """Return a sample's index for each slot. Empty slots get a copy, whose result the caller must discard.

        The copies are of one of the chunk's own samples, so the chunk fails only if one of its samples fails.
        """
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
