"""Cryptographically secure random numbers for differential privacy: from the operating system, never seeded."""

import math
import secrets

import numpy as np
from numpy.typing import NDArray

from appliance.common.random import RandomBytes


class SecureRandom:
    """Draws random numbers from a source of random bytes."""

    def __init__(self, random: RandomBytes = secrets.token_bytes) -> None:
        self._random_bytes = random

    def normal(self, count: int) -> NDArray[np.float64]:
        """Return standard normal variates (Box and Muller 1958)."""
        pairs = -(-count // 2)
        radius = np.sqrt(-2 * np.log(self._uniform(pairs)))
        angle = 2 * math.pi * self._uniform(pairs)
        return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]

    def poisson_sample(self, num_samples: int, sample_rate: float) -> NDArray[np.int64]:
        """Return the sorted indices of a Poisson sample, which includes each index independently with ``sample_rate``.

        Draws the geometric gaps between indices, so the time depends on the sample's size, not on ``num_samples``.
        """
        if sample_rate >= 1:
            return np.arange(num_samples)
        chunks = [np.full(1, -1, np.int64)]
        while chunks[-1][-1] < num_samples:
            gaps = np.floor(np.log(self._uniform(64 + round(sample_rate * num_samples))) / math.log1p(-sample_rate))
            chunks.append(chunks[-1][-1] + np.cumsum(1 + np.minimum(gaps, num_samples).astype(np.int64)))
        indices = np.concatenate(chunks[1:])
        return indices[indices < num_samples]

    def _uniform(self, count: int) -> NDArray[np.float64]:
        """Return uniform variates in (0, 1], with 53 random bits each."""
        bits = np.frombuffer(self._random_bytes(8 * count), np.uint64) >> np.uint64(11)
        return (bits.astype(np.float64) + 1) * 2.0**-53
