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

LOWER_QUANTILE, UPPER_QUANTILE = 0.1, 0.9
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
        standardized = self.layers(self.encoder(rows))
        return torch.cat([standardized, self.encoder.label.expand(standardized.shape[0], 2)], dim=1)


def to_predictions(outputs: Tensor) -> Tensor:
    """Return the predicted mean and the bounds of the prediction interval, in the target's unit: [samples, 3].

    The quantiles are learned independently of the mean and may cross it, so the interval is widened to cover all three.
    """
    standardized, mean, std = outputs[:, :3], outputs[:, 3:4], outputs[:, 4:]
    return mean + std * torch.stack([standardized[:, 0], standardized.amin(1), standardized.amax(1)], dim=1)


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the batch mean of the squared error plus both quantile (pinball) losses (Koenker and Bassett 1978)."""
    residuals = _standardize_targets(outputs, targets)[:, None] - outputs[:, :3]
    quantile_losses = [
        torch.maximum(quantile * residuals[:, column], (quantile - 1) * residuals[:, column])
        for column, quantile in ((1, LOWER_QUANTILE), (2, UPPER_QUANTILE))
    ]
    return (residuals[:, 0].square() + quantile_losses[0] + quantile_losses[1]).mean()


def _standardize_targets(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the targets, standardized with the pooled mean and standard deviation."""
    return (targets - outputs[:, 3]) / outputs[:, 4]


def _residual(outputs: Tensor, targets: Tensor) -> Tensor:
    return _standardize_targets(outputs, targets) - outputs[:, 0]


def _is_in_interval(outputs: Tensor, targets: Tensor) -> Tensor:
    label, predicted = _standardize_targets(outputs, targets), outputs[:, :3]
    return (predicted.amin(1) <= label) & (label <= predicted.amax(1))


METRICS: Mapping[MetricName, Callable[[Tensor, Tensor], Tensor]] = dict(
    zip(
        metrics.REGRESSION_MEANS,
        (
            lambda outputs, targets: _residual(outputs, targets).abs(),
            lambda outputs, targets: _residual(outputs, targets).square(),
            _is_in_interval,
            _standardize_targets,
            lambda outputs, targets: _standardize_targets(outputs, targets).square(),
            lambda outputs, _: outputs[:, 4].log(),
        ),
        strict=True,
    )
)
"""The ``Task.metrics`` of the regression task."""
