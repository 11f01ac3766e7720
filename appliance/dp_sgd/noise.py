"""The Gaussian mechanism for a sum of clipped gradients."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from appliance.dp_sgd.secure_random import SecureRandom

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
        noise = torch.from_numpy(rng.normal(total.numel()))
        noise.mul_(noise_multiplier / grid_step)
        noise.round_()

        grid_units = total.double() / grid_step
        grid_units.round_()
        grid_units.add_(noise.view(total.shape).to(total.device))

        mean = grid_units.mul_(grid_step / expected_batch_size)
        means.append(torch.empty_like(parameter).copy_(mean))
    return means
