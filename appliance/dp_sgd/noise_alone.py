"""Notices training on noise alone, without revealing more than the noisy gradients do.

A drawn unit that gives no gradient adds 1 to a further coordinate of the step's Gaussian query instead. Each unit's
vector is then ``(gradient, 0)`` or ``(0, 1)``, so the sensitivity stays 1, and the count costs no budget.
"""

import math

from appliance.common.errors import OperatorError
from appliance.dp_sgd.secure_random import SecureRandom

_MAX_FAILED_SHARE = 0.5
_MIN_SIGMAS = 5.0
"""Noise alone exceeds this many standard deviations in one of three million checks."""


class NoiseAloneError(OperatorError):
    """Most units give no gradient. The other sites may learn this, once the round is charged."""


class FailedUnits:
    """The noisy count of the drawn units that have given no gradient."""

    def __init__(self, *, batch_size: float, noise: float, rng: SecureRandom) -> None:
        """``batch_size`` is the expected size, which must be public. ``noise`` is the noise multiplier."""
        self._batch_size = batch_size
        self._noise = noise
        self._rng = rng
        self._steps = 0
        self._noisy_count = 0

    def add_step(self, failed: int) -> None:
        """Count a step's units of which every sample has failed. Each step must count once, also an empty one."""
        (draw,) = self._rng.normal(1)
        self._noisy_count += failed + round(draw * self._noise)
        self._steps += 1

    def check(self) -> None:
        """Raise NoiseAloneError if the steps so far have mostly lacked gradients."""
        expected = self._steps * self._batch_size
        sigma = self._noise * math.sqrt(self._steps)
        if self._noisy_count > max(_MAX_FAILED_SHARE * expected, _MIN_SIGMAS * sigma):
            raise NoiseAloneError(
                "most of this site's samples give no gradient, so it would train on noise alone",
                remedy="run p2pfl-node check at this site, which names the cause",
            )
