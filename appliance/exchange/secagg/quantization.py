"""Fixed-point quantization of weighted deltas, with one scale for the whole cohort so that they can be summed."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import coarse
from appliance.exchange.secagg.masking import MaskedNumbers

REACH = 8.0
"""Each parameter's change in one round is clipped to plus or minus this value."""
_LARGEST = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Quantizer:
    """The quantization scale of one round.

    Attributes:
        sites: the number of updates to be summed. The scale ensures that their sum cannot overflow.
        max_samples: the maximum weight of an update. Larger sample counts are capped at this value.
    """

    sites: int
    most_samples: int

    def weight(self, samples: int) -> int:
        """Return an update's weight: its sample count, rounded down and capped."""
        return min(coarse(samples), self.most_samples)

    def step(self, samples: int) -> float:
        """Return the quantization step for a site with this many training samples."""
        return REACH / self._largest * (self.most_samples / self.weight(samples))

    def encode(self, update: NDArray[np.float32], base: NDArray[np.float32], samples: int) -> MaskedNumbers:
        """Clip the delta from the base, multiply it by ``weight / max_samples``, and quantize it."""
        change = np.clip(update.astype(np.float64) - base, -REACH, REACH)
        change *= self._largest / REACH * (self.weight(samples) / self.most_samples)
        return np.rint(change).astype(np.int32).view(np.uint32)

    def mean(self, total: MaskedNumbers, samples: int) -> NDArray[np.float64]:
        """Return the weighted mean of the deltas.

        Args:
            total: the sum of the results of ``quantize``.
            samples: the sum of the updates' weights.
        """
        scale = REACH * self.most_samples / (self._largest * samples)
        return total.view(np.int32).astype(np.float64) * np.float64(scale)

    @property
    def _largest(self) -> int:
        return _LARGEST // self.sites
