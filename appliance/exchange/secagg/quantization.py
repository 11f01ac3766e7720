"""Fixed-point quantization of weighted deltas, with one scale for the whole cohort so that they can be summed."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import round_down_count
from appliance.exchange.secagg.masking import RingVector

CLIPPING_RANGE = 8.0
"""Each parameter's change in one round is clipped to plus or minus this value."""
_INT32_MAX = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Quantizer:
    """The quantization scale of one round.

    Attributes:
        sites: the number of updates to be summed. The scale ensures that their sum cannot overflow.
        max_samples: the maximum weight of an update. Larger sample counts are capped at this value.
    """

    sites: int
    max_samples: int

    def weight(self, samples: int) -> int:
        """Return an update's weight: its sample count, rounded down and capped."""
        return min(round_down_count(samples), self.max_samples)

    def step(self, samples: int) -> float:
        """Return the quantization step for a site with this many training samples."""
        return CLIPPING_RANGE / self._target_range * (self.max_samples / self.weight(samples))

    def quantize(self, update: NDArray[np.float32], base: NDArray[np.float32], samples: int) -> RingVector:
        """Clip the delta from the base, multiply it by ``weight / max_samples``, and quantize it."""
        delta = np.clip(update.astype(np.float64) - base, -CLIPPING_RANGE, CLIPPING_RANGE)
        delta *= self._target_range / CLIPPING_RANGE * (self.weight(samples) / self.max_samples)
        return np.rint(delta).astype(np.int32).view(np.uint32)

    def dequantize_mean(self, total: RingVector, samples: int) -> NDArray[np.float64]:
        """Return the weighted mean of the deltas.

        Args:
            total: the sum of the results of ``quantize``.
            samples: the sum of the updates' weights.
        """
        scale = CLIPPING_RANGE * self.max_samples / (self._target_range * samples)
        return total.view(np.int32).astype(np.float64) * np.float64(scale)

    @property
    def _target_range(self) -> int:
        return _INT32_MAX // self.sites
