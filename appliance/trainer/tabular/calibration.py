"""Calibration of a network's prediction interval (``task.options.calibrate``).

Quantiles that are fitted to the training rows are too close together for new rows, so a factor scales the interval.
It follows only from the coverage that sites report anyway, so it reveals nothing more and costs no privacy budget.
"""

import math

import torch
from torch import Tensor, nn

from appliance.aggregation.serialization import (
    network_arrays,
    parse_model,
    read_metadata,
    read_network_layout,
    serialize,
    serialize_arrays,
)
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import Metrics, ModelLayout

CALIBRATION_TENSOR = "interval_calibration.running_mean"
_COVERAGE_METRIC = "share in range"
_COVERAGE = 0.8
_STEP_SIZE = 1.5
"""About 2.5 would correct the coverage in one round, but overshoots while the network still changes."""
_ODDS_EXPONENT = 0.55
"""An interval's width grows about as this power of the odds of its coverage: absolute errors are near log-logistic."""
_MAX_LOG_FACTOR = 4.0
_MIN_HALF_WIDTH = 0.02
"""In standard deviations of the target. Where a quantile has crossed the mean, there would be nothing to scale."""
_UNIT = 2.0**-6
"""Keeps the tensor negligible in the distances between updates that robust strategies compare."""


class IntervalCalibration(nn.Module):
    """Scales the interval around the mean, except in training, where the quantiles would learn to undo it.

    Attributes:
        running_mean: the factor's logarithm and the number of trained rounds, times ``_UNIT``. Its name marks it as a
            running statistic, so server optimizers only average it, and the norm limit for statistics applies. The
            count of rounds keeps its norm within a factor of two at all sites, so no honest site exceeds the limit.
    """

    def __init__(self) -> None:
        super().__init__()
        self.running_mean = nn.Buffer(torch.zeros(2))

    def forward(self, standardized: Tensor) -> Tensor:
        """Return the mean and the calibrated bounds, given the mean and the two quantiles: [samples, 3]."""
        if self.training:
            return standardized

        mean = standardized[:, 0]
        factor = self._log_factor().exp()
        below = mean - standardized.amin(dim=1) + _MIN_HALF_WIDTH
        above = standardized.amax(dim=1) - mean + _MIN_HALF_WIDTH
        low = mean - factor * below
        high = mean + factor * above
        return torch.stack([mean, low, high], dim=1)

    def _log_factor(self) -> Tensor:
        return (self.running_mean[0] / _UNIT).clamp(-_MAX_LOG_FACTOR, _MAX_LOG_FACTOR)

    def step(self, reported: Metrics | None) -> None:
        """Adjust the factor at the end of a round, by the metrics that this site reports for the round's base model.

        The step is linear in the coverage, so the mean of the sites' steps is the step for their pooled coverage.
        """
        is_base_trained = self.running_mean[1] > 0
        coverage = _COVERAGE
        if reported and is_base_trained:
            coverage = reported.own.get(_COVERAGE_METRIC, _COVERAGE)

        correction = _STEP_SIZE * (_COVERAGE - coverage)
        self.running_mean[0] = _UNIT * (self._log_factor() + correction)
        self.running_mean[1] += _UNIT


def _has_calibration(layout: ModelLayout) -> bool:
    return any(tensor.name == CALIBRATION_TENSOR for tensor in layout)


def match_calibration(model: bytes, layout: ModelLayout) -> bytes:
    """Add a neutral factor to an initial model that lacks the factor of the study's network. Raises OperatorError."""
    has_factor = _has_calibration(read_network_layout(model))
    needs_factor = _has_calibration(layout)
    if has_factor and not needs_factor:
        raise OperatorError(
            "initial: its prediction interval is calibrated", remedy="set task.options.calibrate = true"
        )

    if needs_factor and not has_factor:
        neutral = IntervalCalibration().running_mean.numpy()
        return serialize_arrays({CALIBRATION_TENSOR: neutral, **network_arrays(model)})
    return model


def recalibrate(model: bytes, metrics: Metrics | None) -> bytes:
    """Return a model whose interval is widened if its pooled coverage in ``metrics`` is too low.

    The model is unchanged if it has no calibration factor, or if ``metrics`` has no coverage.

    A version is evaluated only after its commit, so its factor follows from the versions before it. The interval is
    never narrowed unchecked: that can lift the lower bound above most values of a skewed target.
    """
    layout = read_network_layout(model)
    if not metrics or _COVERAGE_METRIC not in metrics.own:
        return model
    if not _has_calibration(layout):
        return model

    reported = min(max(metrics.own[_COVERAGE_METRIC], 0.0), 1.0)
    covered = reported * metrics.samples
    # Two more rows at the intended coverage keep the correction finite.
    coverage = (covered + 2 * _COVERAGE) / (metrics.samples + 2)
    intended_odds = _COVERAGE / (1 - _COVERAGE)
    odds_ratio = intended_odds * (1 - coverage) / coverage
    log_odds_ratio = math.log(max(1, odds_ratio))

    arrays = parse_model(model, layout)
    weights = {tensor.name: arrays[tensor.name].copy() for tensor in layout}
    weights[CALIBRATION_TENSOR][0] += _UNIT * _ODDS_EXPONENT * log_odds_ratio
    return serialize(weights, layout, read_metadata(model))
