"""The network, loss and metrics for regression.

The network predicts the mean. With a heavy-tailed target, predicting the median or the mean logarithm would badly
underestimate totals.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from appliance.protocol import metrics
from appliance.protocol.model_metadata import MetricName
from appliance.trainer.tabular.calibration import IntervalCalibration
from appliance.trainer.tabular.feature_encoder import Encoder

LOWER_QUANTILE, UPPER_QUANTILE = 0.1, 0.9
"""The quantiles that bound the prediction interval."""
_UNBOUNDED = 1e25
"""Stands for an absent bound. It is finite, because a non-finite output is a sign of divergence."""


class RegressionNetwork(nn.Module):
    """A regression network with outputs of shape [samples, 7].

    The first three outputs are the predicted mean and the two quantiles, standardized. Then follow the target's mean
    and standard deviation over all sites, and its bounds. Standardizing makes training independent of its scale.
    """

    def __init__(
        self, encoder: Encoder, layers: nn.Module, low: float | None, high: float | None, *, calibrate: bool = False
    ) -> None:
        super().__init__()
        self.encoder = encoder
        self.layers = layers
        self._bounds = nn.Buffer(torch.tensor(finite_bounds(low, high), dtype=torch.float32), persistent=False)
        self.interval_calibration = IntervalCalibration() if calibrate else nn.Identity()

    def forward(self, rows: Tensor) -> Tensor:
        """Return the seven outputs for rows in the input format of ``Encoder``."""
        standardized = self.interval_calibration(self.layers(self.encoder(rows)))
        constants = torch.cat([self.encoder.label, self._bounds])
        return torch.cat([standardized, constants.expand(standardized.shape[0], 4)], dim=1)


def finite_bounds(low: float | None, high: float | None) -> list[float]:
    return [-_UNBOUNDED if low is None else low, _UNBOUNDED if high is None else high]


def to_predictions(outputs: Tensor) -> Tensor:
    """Return the predicted mean and the bounds of the prediction interval, in the target's unit: [samples, 3].

    The quantiles are learned independently of the mean and may cross it, so the interval is widened to cover all three.
    """
    standardized, mean, std = outputs[:, :3], outputs[:, 3:4], outputs[:, 4:5]
    predictions = mean + std * torch.stack([standardized[:, 0], standardized.amin(1), standardized.amax(1)], dim=1)
    return predictions.clamp(outputs[:, 5:6], outputs[:, 6:7])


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


def _clipped(outputs: Tensor) -> Tensor:
    """Return the three standardized predictions within the bounds. The loss is not clipped, to keep its gradient."""
    low, high = (_standardize_targets(outputs, outputs[:, column])[:, None] for column in (5, 6))
    return outputs[:, :3].clamp(low, high)


def _residual(outputs: Tensor, targets: Tensor) -> Tensor:
    return _standardize_targets(outputs, targets) - _clipped(outputs)[:, 0]


def is_in_interval(outputs: Tensor, targets: Tensor) -> Tensor:
    label, predicted = _standardize_targets(outputs, targets), _clipped(outputs)
    return (predicted.amin(1) <= label) & (label <= predicted.amax(1))


METRICS: Mapping[MetricName, Callable[[Tensor, Tensor], Tensor]] = dict(
    zip(
        metrics.REGRESSION_MEANS,
        (
            lambda outputs, targets: _residual(outputs, targets).abs(),
            lambda outputs, targets: _residual(outputs, targets).square(),
            is_in_interval,
            _standardize_targets,
            lambda outputs, targets: _standardize_targets(outputs, targets).square(),
            lambda outputs, _: outputs[:, 4].log(),
        ),
        strict=True,
    )
)
"""The ``Task.metrics`` of the regression task."""
