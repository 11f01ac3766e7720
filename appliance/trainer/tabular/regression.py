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

# The quantiles that bound the prediction interval.
LOWER_QUANTILE = 0.1
UPPER_QUANTILE = 0.9

# The columns of the network's outputs.
_PREDICTIONS = slice(None, 3)
_TARGET_MEAN = 3
_TARGET_STD = 4
_TARGET_MIN = 5
_TARGET_MAX = 6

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
        bounds = torch.tensor(finite_bounds(low, high), dtype=torch.float32)
        self._bounds = nn.Buffer(bounds, persistent=False)
        self.interval_calibration = IntervalCalibration() if calibrate else nn.Identity()

    def forward(self, rows: Tensor) -> Tensor:
        """Return the seven outputs for rows in the input format of ``Encoder``."""
        uncalibrated = self.layers(self.encoder(rows))
        standardized = self.interval_calibration(uncalibrated)
        target_mean_and_std = self.encoder.label
        constants = torch.cat([target_mean_and_std, self._bounds])
        constants_per_row = constants.expand(standardized.shape[0], 4)
        return torch.cat([standardized, constants_per_row], dim=1)


def finite_bounds(low: float | None, high: float | None) -> list[float]:
    """Return the target's lower and upper bound, with a huge number in place of an absent bound."""
    minimum = -_UNBOUNDED if low is None else low
    maximum = _UNBOUNDED if high is None else high
    return [minimum, maximum]


def _column(outputs: Tensor, index: int) -> Tensor:
    """Return one column of the outputs, with the shape [samples, 1]."""
    return outputs[:, index : index + 1]


def to_predictions(outputs: Tensor) -> Tensor:
    """Return the predicted mean and the bounds of the prediction interval, in the target's unit: [samples, 3].

    The quantiles are learned independently of the mean and may cross it, so the interval is widened to cover all three.
    """
    standardized = outputs[:, _PREDICTIONS]
    mean = _column(outputs, _TARGET_MEAN)
    std = _column(outputs, _TARGET_STD)

    predicted = standardized[:, 0]
    low = standardized.amin(dim=1)
    high = standardized.amax(dim=1)
    predictions = mean + std * torch.stack([predicted, low, high], dim=1)
    return predictions.clamp(_column(outputs, _TARGET_MIN), _column(outputs, _TARGET_MAX))


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the batch mean of ``row_losses``."""
    return row_losses(outputs, targets).mean()


def row_losses(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return each row's squared error plus both quantile (pinball) losses (Koenker and Bassett 1978)."""
    standardized_targets = _standardize_targets(outputs, targets)
    residuals = standardized_targets[:, None] - outputs[:, _PREDICTIONS]
    lower_loss = _pinball_loss(residuals, column=1, quantile=LOWER_QUANTILE)
    upper_loss = _pinball_loss(residuals, column=2, quantile=UPPER_QUANTILE)
    squared_error = residuals[:, 0].square()
    return squared_error + lower_loss + upper_loss


def _pinball_loss(residuals: Tensor, *, column: int, quantile: float) -> Tensor:
    """Return each sample's quantile loss for one column of the residuals."""
    if_too_low = quantile * residuals[:, column]
    if_too_high = (quantile - 1) * residuals[:, column]
    return torch.maximum(if_too_low, if_too_high)


def _standardize_targets(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the targets, standardized with the pooled mean and standard deviation."""
    return (targets - outputs[:, _TARGET_MEAN]) / outputs[:, _TARGET_STD]


def _clipped(outputs: Tensor) -> Tensor:
    """Return the three standardized predictions within the bounds. The loss is not clipped, to keep its gradient."""
    low = _standardize_targets(outputs, outputs[:, _TARGET_MIN])
    high = _standardize_targets(outputs, outputs[:, _TARGET_MAX])
    return outputs[:, _PREDICTIONS].clamp(low[:, None], high[:, None])


def _residual(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return each target minus its predicted mean, in standard deviations of the target."""
    return _standardize_targets(outputs, targets) - _clipped(outputs)[:, 0]


def is_in_interval(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return a mask of the samples whose target lies in their prediction interval."""
    standardized = _standardize_targets(outputs, targets)
    predicted = _clipped(outputs)
    low = predicted.amin(dim=1)
    high = predicted.amax(dim=1)
    return (low <= standardized) & (standardized <= high)


def _absolute_error(outputs: Tensor, targets: Tensor) -> Tensor:
    return _residual(outputs, targets).abs()


def _squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    return _residual(outputs, targets).square()


def _squared_target(outputs: Tensor, targets: Tensor) -> Tensor:
    return _standardize_targets(outputs, targets).square()


def _log_std(outputs: Tensor, _targets: Tensor) -> Tensor:
    return outputs[:, _TARGET_STD].log()


_Metric = Callable[[Tensor, Tensor], Tensor]
_METRIC_FUNCTIONS: tuple[_Metric, ...] = (
    _absolute_error,
    _squared_error,
    is_in_interval,
    _standardize_targets,
    _squared_target,
    _log_std,
)
METRICS: Mapping[MetricName, _Metric] = dict(zip(metrics.REGRESSION_MEANS, _METRIC_FUNCTIONS, strict=True))
"""The ``Task.metrics`` of the regression task."""
