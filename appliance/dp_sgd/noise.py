"""The Gaussian mechanism for a sum of clipped gradients."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from appliance.dp_sgd.secure_random import SecureRandom

_BLOCK_SIZE = 2**14
"""Values at a time, so that the temporary arrays stay in the cache."""
_MAX_ROUNDING_ERROR = 0.005
"""Bound on the L2 error from rounding the gradient sum to a fixed grid."""


def noisy_means(
    totals: Sequence[Tensor],
    parameters: Sequence[Tensor],
    noise_multiplier: float,
    expected_batch_size: float,
    rng: SecureRandom,
) -> list[Tensor]:
    """Return each parameter's noisy mean gradient, in the parameter's dtype and layout.

    Both the sum and the noise are rounded to a fixed grid, because the low-order bits of a floating-point result
    could otherwise reveal the sum without the noise (Mironov 2012).
    """
    parameter_count = sum(parameter.numel() for parameter in parameters)
    grid_step = _MAX_ROUNDING_ERROR / math.sqrt(parameter_count)

    means = []
    for total, parameter in zip(totals, parameters, strict=True):
        sums = total.cpu().reshape(-1).numpy()
        mean = np.empty(len(sums), np.float64 if parameter.dtype == torch.float64 else np.float32)
        for start in range(0, len(sums), _BLOCK_SIZE):
            block = slice(start, start + _BLOCK_SIZE)
            grid_units = np.rint(sums[block].astype(np.float64) * (1 / grid_step))
            grid_units += np.rint(rng.normal(len(grid_units)) * (noise_multiplier / grid_step))
            mean[block] = grid_units * (grid_step / expected_batch_size)
        means.append(torch.empty_like(parameter).copy_(torch.from_numpy(mean).view(total.shape)))
    return means
