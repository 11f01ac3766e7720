"""Cryptographically secure random numbers for differential privacy: from OpenSSL's generator, never from a seed."""

import math
import ssl

import numpy as np
from numpy.typing import NDArray

from appliance.common.random import RandomBytes


class SecureRandom:
    """Draws random numbers from a source of random bytes."""

    def __init__(self, random: RandomBytes = ssl.RAND_bytes) -> None:
        self._random_bytes = random

    def normal(self, count: int) -> NDArray[np.float64]:
        """Return standard normal variates (Box and Muller 1958)."""
        pairs = (count + 1) // 2
        radius = np.sqrt(-2 * np.log(self._uniform(pairs)))

        # The tangent of half the angle gives its cosine and its sine, at half their cost.
        tangent = np.tan(math.pi * self._uniform(pairs))
        square = tangent * tangent
        radius /= 1 + square
        return np.concatenate([radius * (1 - square), 2 * radius * tangent])[:count]

    def integers(self, count: int, bound: int) -> NDArray[np.int64]:
        """Return independent, nearly uniform integers from 0 to ``bound - 1``."""
        bits = np.frombuffer(self._random_bytes(8 * count), np.uint64)
        return (bits % np.uint64(bound)).astype(np.int64)

    def poisson_sample(self, num_samples: int, sample_rate: float) -> NDArray[np.int64]:
        """Return the sorted indices of a Poisson sample, which includes each index independently with ``sample_rate``.

        Draws the geometric gaps between indices, so the time depends on the sample's size, not on ``num_samples``.
        """
        if sample_rate >= 1:
            return np.arange(num_samples)

        chunk_size = 64 + round(sample_rate * num_samples)  # the expected size of the sample, and a margin
        chunks = []
        last_index = -1
        while last_index < num_samples:
            uniform = self._uniform(chunk_size)
            gaps = np.floor(np.log(uniform) / math.log1p(-sample_rate))
            bounded_gaps = np.minimum(gaps, num_samples).astype(np.int64)
            chunk = last_index + np.cumsum(1 + bounded_gaps)
            chunks.append(chunk)
            last_index = int(chunk[-1])

        indices: NDArray[np.int64] = np.concatenate(chunks)
        return indices[indices < num_samples]

    def _uniform(self, count: int) -> NDArray[np.float64]:
        """Return uniform variates in (0, 1], with 53 random bits each."""
        bits = np.frombuffer(self._random_bytes(8 * count), np.uint64)
        bits = bits >> np.uint64(64 - 53)
        return (bits.view(np.int64) + 1) * 2.0**-53
