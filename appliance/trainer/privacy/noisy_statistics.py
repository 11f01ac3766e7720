"""Differentially private evaluation statistics and column statistics, by the Gaussian mechanism.

Each released sum or count is scaled to sensitivity 1 before noise is added.
"""

import math
from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from appliance.aggregation.column_statistics import LEAST_ROWS, ColumnSums
from appliance.aggregation.counts import Counts
from appliance.trainer.evaluation import Evaluator
from appliance.trainer.privacy.accounting import COLUMNS, PrivacyPlan
from appliance.trainer.privacy.secure_random import SecureRandom
from appliance.trainer.task import Task

_MOST_LOSS = 5.0
"""Clipping bound for a sample's absolute loss. For reference, guessing among ten classes gives a loss of 2.3."""
_RIGHT = 0.8
"""Fraction of an evaluation's budget for the number of correct predictions, by which models are compared. The loss gets
the remainder."""
_MOST_NOISE = 0.05
"""Limit on sigma relative to the size of the validation set. Above it, the site reports no evaluation statistics."""
_MILLION = 1_000_000
_TAIL = 0.05
_SPREADS = 3.29
"""Standard deviations between the 5 % and the 95 % quantile of a normal distribution."""
_STEPS = 20
"""Steps of the binary search for a quantile, enough for three significant digits."""
_FARTHEST = 2.0**57
"""Bound on the absolute value of a quantile."""


class PerSampleEvaluator(Evaluator):
    """Evaluates each sample separately, to bound its contribution. Computes no per-class statistics.

    Attributes:
        has_accuracy: whether the task defines correct predictions.
    """

    def __init__(self, task: Task, device: torch.device, threads: int, batch_size: int) -> None:
        super().__init__(task, device, threads, batch_size)
        self.none = Counts.none(0)
        _, targets = next(iter(task.held_out.batches([torch.zeros(1, dtype=torch.int64)])))
        self.has_right = type(task).right is not Task.right or not targets.is_floating_point()

    def counted(self, outputs: Tensor, targets: Tensor) -> Counts:
        rows = [(outputs[place : place + 1], targets[place : place + 1]) for place in range(len(targets))]
        right = sum(min(max(self._task.right(*row), 0), 1) for row in rows)
        losses = np.array([self._task.loss(*row).item() for row in rows])
        loss = np.nan_to_num(losses, nan=_MOST_LOSS).clip(-_MOST_LOSS, _MOST_LOSS).mean()
        return Counts.of(len(rows), right, float(loss))


def tells_quality(plan: PrivacyPlan) -> bool:
    """Return whether the validation set is large enough for a noisy evaluation to be meaningful."""
    return plan.noise_of(_RIGHT * plan.judging) <= _MOST_NOISE * plan.cases


def with_noise(counts: Counts, plan: PrivacyPlan, chance: SecureRandom, *, has_right: bool = True) -> Counts:
    """Add noise to the statistics of a ``PerSampleEvaluator``. Costs ``plan.evaluation_fraction`` of the budget.

    If ``has_accuracy`` is false, as in regression, the correct count stays 0, so noise is not mistaken for accuracy.
    """
    shares = (_RIGHT, 1 - _RIGHT) if has_right else (1.0, 1.0)  # without accuracy, only the loss is released
    right, loss = chance.normal(2) * [plan.noise_of(share * plan.judging) for share in shares]
    noisy = min(max(counts.right + round(right), 0), plan.cases) if has_right else 0
    most = round(_MOST_LOSS * _MILLION * plan.cases)
    total = min(max(counts.loss + round(loss * _MOST_LOSS * _MILLION), -most), most)
    return Counts.of(plan.cases, noisy, total / _MILLION / plan.cases)


def described(
    table: NDArray[np.floating], plan: PrivacyPlan, chance: SecureRandom, ends: tuple[float, float] | None = None
) -> ColumnSums:
    """Return synthetic column sums that approximate each mean and standard deviation of a table [rows, columns].

    Costs ``COLUMNS_FRACTION`` of the budget.

    ``bounds`` are the minimum and maximum of the last column, which must have no missing values; None if unknown.
    """
    if ends is None:
        return _searched(table, plan, chance, COLUMNS)
    last = _bounded(table[:, -1], ends, plan, chance, COLUMNS / 2)
    return ColumnSums(_searched(table[:, :-1], plan, chance, COLUMNS / 2).columns + last.columns)


def _bounded(
    values: NDArray[np.floating], ends: tuple[float, float], plan: PrivacyPlan, chance: SecureRandom, share: float
) -> ColumnSums:
    """Estimate mean and standard deviation from noisy sums of the values and their squares, each of sensitivity 1."""
    middle, half = sum(ends) / 2, (ends[1] - ends[0]) / 2
    scaled = ((values.astype(np.float64) - middle) / half).clip(-1, 1)
    noise = plan.noise_of(share) * math.sqrt(2)
    sums = np.array([scaled.sum(), np.square(scaled).sum()])
    # Rounded to a fixed grid, as in ``DpSgdLoop``.
    total, squares = (np.rint(_MILLION * sums) + np.rint(_MILLION * noise * chance.normal(2))) / _MILLION
    mean = min(max(total / plan.rows, -1.0), 1.0)
    spread = math.sqrt(min(max(squares / plan.rows - mean**2, noise / plan.rows), 1.0))  # floored at the noise level
    told = np.array([[middle + half * mean], [half * spread], [plan.rows]])
    return _made_up(told[0], told[1], told[2], plan)


def _searched(table: NDArray[np.floating], plan: PrivacyPlan, chance: SecureRandom, share: float) -> ColumnSums:
    """Estimate each column's mean and standard deviation from its 5% and 95% quantiles.

    A sum of unbounded values has unbounded sensitivity. The quantiles are found by binary search over noisy counts
    instead, which have sensitivity 1.
    """
    known, order = np.isfinite(table), _order_of(table)
    noise = plan.noise_of(share) * math.sqrt(table.shape[1] * (1 + 2 * _STEPS))

    def count(chosen: NDArray[np.bool_]) -> NDArray[np.float64]:
        return np.asarray((chosen & known).sum(0) + np.rint(chance.normal(table.shape[1]) * noise), np.float64)

    values = count(known)
    low, high = (_point(order, count, tail * values) for tail in (_TAIL, 1 - _TAIL))
    return _made_up((low + high) / 2, np.maximum(high - low, 0) / _SPREADS, values, plan)


def _made_up(
    middle: NDArray[np.float64], spread: NDArray[np.float64], values: NDArray[np.float64], plan: PrivacyPlan
) -> ColumnSums:
    """Return the sums of synthetic columns with the given means, standard deviations and value counts."""
    ten = ColumnSums.of(np.stack([middle - spread, middle + spread] * (LEAST_ROWS // 2))).columns
    return ColumnSums(
        tuple(
            (LEAST_ROWS * tens, max(plan.rows - LEAST_ROWS * tens, 0), total * tens, squares * tens)
            for tens, (_, _, total, squares) in zip(
                (values.clip(0) // LEAST_ROWS).astype(int).tolist(), ten, strict=True
            )
        )
    )


def _point(
    order: NDArray[np.int64], count: Callable[[NDArray[np.bool_]], NDArray[np.float64]], wanted: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return, for each column, the threshold that has ``rank`` values below it according to the noisy ``count``."""
    high = np.full(order.shape[1], _order_of(np.float32(_FARTHEST)))
    low = -high
    for _ in range(_STEPS):
        middle = (low + high) // 2
        is_below = count(order <= middle) < wanted
        low, high = np.where(is_below, middle, low), np.where(is_below, high, middle)
    found: NDArray[np.float64] = np.sign(high) * np.abs(high).astype(np.int32).view(np.float32)
    return found


def _order_of(numbers: NDArray[np.floating] | np.float32) -> NDArray[np.int64]:
    """Map floats to integers, preserving their order. Half of the integer range represents [-1, 1]."""
    bits = np.asarray(numbers, np.float32).view(np.int32).astype(np.int64)
    order: NDArray[np.int64] = np.where(bits < 0, -(bits & 0x7FFFFFFF), bits)
    return order
