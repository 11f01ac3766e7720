"""Weights that amplify rounding errors, and neighbouring batches in which the common samples draw the same slots."""

import numpy as np
import torch
from torch import nn

from appliance.dp_sgd.secure_random import SecureRandom


def craft_weights(model):
    """Make an MLP's hidden units equal, and let huge output weights cancel. Its outputs are then rounding errors."""
    *hidden, last = (layer for layer in model.modules() if isinstance(layer, nn.Linear))
    with torch.no_grad():
        for layer in hidden:
            layer.weight[:] = layer.weight[0].abs() + 0.01
            layer.bias.fill_(1)
        weight = torch.randn(last.weight.shape).double()
        last.weight[:] = (weight - weight.mean(1, keepdim=True)) * 1e8
        last.weight[:, -1] = -last.weight[:, :-1].double().sum(1)


def coupled_random():
    """Return a source whose draws end alike, so that a batch keeps its slots when its first samples are removed."""
    stream = np.random.default_rng(0).bytes(2**13)
    return SecureRandom(lambda count: stream[len(stream) - count :])


def distance(totals, other_totals):
    return torch.cat([(one - other).flatten() for one, other in zip(totals, other_totals, strict=True)]).norm()
