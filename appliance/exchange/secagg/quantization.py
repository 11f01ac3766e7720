"""Updates as whole numbers that can be added: every site of a roster uses the same scale."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import coarse
from appliance.exchange.secagg.masking import MaskedNumbers

REACH = 8.0
"""A weight moves no further than this in a round; what goes beyond is cut off."""
_LARGEST = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Quantizer:
    """The scale of a round.

    Attributes:
        sites: how many updates are added. Their sum never leaves the ring.
        most_samples: at least as many training samples as any site has; a site with more counts as if it had so many.
    """

    sites: int
    most_samples: int

    def weight(self, samples: int) -> int:
        """Return for how many training samples an update counts."""
        return min(coarse(samples), self.most_samples)

    def step(self, samples: int) -> float:
        """Return the step to which the changes of a site with so many training samples are rounded."""
        return REACH / self._largest * (self.most_samples / self.weight(samples))

    def encode(self, update: NDArray[np.float32], base: NDArray[np.float32], samples: int) -> MaskedNumbers:
        """Return how far an update is from its base, times its share of ``most_samples``."""
        change = np.clip(update.astype(np.float64) - base, -REACH, REACH)
        change *= self._largest / REACH * (self.weight(samples) / self.most_samples)
        return np.rint(change).astype(np.int32).view(np.uint32)

    def mean(self, total: MaskedNumbers, samples: int) -> NDArray[np.float64]:
        """Return how far the mean of the updates is from their base.

        Args:
            total: the sum of what ``encode`` returned.
            samples: the sum of the updates' weights.
        """
        scale = REACH * self.most_samples / (self._largest * samples)
        return total.view(np.int32).astype(np.float64) * np.float64(scale)

    @property
    def _largest(self) -> int:
        return _LARGEST // self.sites
