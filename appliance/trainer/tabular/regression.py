"""The network, loss and metrics for regression.

The network predicts the mean. With a heavy-tailed target, predicting the median or the mean logarithm would badly
underestimate totals.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from appliance.common import metrics
from appliance.common.model_metadata import MetricName
from appliance.trainer.tabular.feature_encoder import Encoder

LOW, HIGH = 0.1, 0.9
"""The quantiles that bound the prediction interval."""


class RegressionNetwork(nn.Module):
    """A regression network with outputs of shape [samples, 5].

    The first three outputs are the predicted mean and the two quantiles, standardized. The last two are the target's
    mean and standard deviation over all sites. Standardizing makes training independent of the target's scale.
    """

    def __init__(self, encoder: Encoder, layers: nn.Module) -> None:
        super().__init__()
        self.encoder = encoder
        self.layers = layers

    def forward(self, rows: Tensor) -> Tensor:
        """Return the five outputs for rows in the input format of ``Encoder``."""
        found = self.layers(self.encoder(rows))
        return torch.cat([found, self.encoder.label.expand(found.shape[0], 2)], dim=1)


def answers(outputs: Tensor) -> Tensor:
    """Return the predicted mean and the bounds of the prediction interval, in the target's unit: [samples, 3].

    The quantiles are learned independently of the mean and may cross it, so the interval is widened to cover all three.
    """
    found, mean, spread = outputs[:, :3], outputs[:, 3:4], outputs[:, 4:]
    return mean + spread * torch.stack([found[:, 0], found.amin(1), found.amax(1)], dim=1)


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the batch mean of the squared error plus both quantile (pinball) losses (Koenker and Bassett 1978)."""
    far = _label(outputs, targets)[:, None] - outputs[:, :3]
    ends = [torch.maximum(share * far[:, at], (share - 1) * far[:, at]) for at, share in ((1, LOW), (2, HIGH))]
    return (far[:, 0].square() + ends[0] + ends[1]).mean()


def _label(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the targets, standardized with the pooled mean and standard deviation."""
    return (targets - outputs[:, 3]) / outputs[:, 4]


def _error(outputs: Tensor, targets: Tensor) -> Tensor:
    return _label(outputs, targets) - outputs[:, 0]


def _is_inside(outputs: Tensor, targets: Tensor) -> Tensor:
    label, said = _label(outputs, targets), outputs[:, :3]
    return (said.amin(1) <= label) & (label <= said.amax(1))


METRICS: Mapping[MetricName, Callable[[Tensor, Tensor], Tensor]] = dict(
    zip(
        metrics.MEANS,
        (
            lambda outputs, targets: _error(outputs, targets).abs(),
            lambda outputs, targets: _error(outputs, targets).square(),
            _is_inside,
            _label,
            lambda outputs, targets: _label(outputs, targets).square(),
            lambda outputs, _: outputs[:, 4].log(),
        ),
        strict=True,
    )
)
"""The ``Task.metrics`` of the regression task."""
