"""The margins of error that differential privacy adds to metrics (``trainer.privacy.noisy_statistics``).

The noise follows from the study's settings, so no site reports it. The replicated state depends on the margins, so they
use only operations that give the same bits on every machine.
"""

import functools
import math
from dataclasses import dataclass
from decimal import Context, Decimal

from msgspec import Struct
from msgspec.structs import replace

from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import MetricName, Metrics
from appliance.protocol.study import Study

SIZES_FRACTION, COLUMNS_FRACTION, EVALUATION_FRACTION = 0.01, 0.04, 0.1
"""Budget fractions, in terms of 1 / sigma^2, for dataset sizes, column statistics and evaluation. Training gets the
remainder."""
ACCURACY_FRACTION = 0.8
"""Fraction of an evaluation's budget for the number of correct predictions. The loss gets the remainder."""
LOSS_BOUND = 5.0
"""Clipping bound for a sample's absolute loss. For reference, guessing among ten classes gives a loss of 2.3."""
MAX_RELATIVE_NOISE = 0.05
"""Limit on sigma relative to the size of the validation set. Above it, the site reports no evaluation statistics."""
_Z = 2.6
"""For 99 % coverage. With 95 %, some pair among a few dozen rounds would often differ by noise alone."""
_CLIPPED_MEAN, _CLIPPED_STD = 0.4, 0.6
"""The moments of max(0, x) for a standard normal x."""

MARGIN_NOTE = "± is the 99 % margin of the noise that differential privacy adds."

Margins = dict[MetricName, float]
"""The 99 % margin of error of each noisy metric; empty without differential privacy."""


class Interval(Struct, frozen=True, forbid_unknown_fields=True):
    """A noisy value of a metric, with its margin."""

    value: float
    margin: float

    def is_worse_than(self, other: "Interval", metric: MetricSpec) -> bool:
        """Return whether the difference exceeds both margins."""
        return metric.improvement(other.value, self.value) > self.margin + other.margin


@dataclass(frozen=True, slots=True)
class MetricNoise:
    """The standard deviations of one site's noise: for a whole evaluation at sensitivity 1, and on its row count."""

    evaluation: float
    size: float

    def margins(self, metrics: Metrics, sites: int = 1) -> Margins:
        """Return the margins of metrics that were pooled over at most ``sites`` sites."""
        rows, count_sigma = max(1, metrics.samples), self.evaluation / math.sqrt(ACCURACY_FRACTION)
        sites = max(1, min(sites, math.ceil(MAX_RELATIVE_NOISE * rows / count_sigma)))

        def per_site(sigma: float, mean: float) -> float:
            return math.sqrt(sigma * sigma + mean * self.size * mean * self.size) / rows

        factor = _Z * math.sqrt(sites)
        loss_sigma = LOSS_BOUND * self.evaluation / math.sqrt(1 - ACCURACY_FRACTION * metrics.has_accuracy)
        loss = {LOSS.name: factor * per_site(loss_sigma, min(abs(metrics.loss), LOSS_BOUND))}
        if not metrics.has_accuracy:
            return loss
        # Each site clips its accuracy to 1. That bias does not average out over the sites.
        factor = max(factor, _CLIPPED_MEAN * sites + _CLIPPED_STD * factor)
        return {ACCURACY.name: factor * per_site(count_sigma, metrics.accuracy), **loss}

    def interval(self, metric: MetricSpec, metrics: Metrics, sites: int = 1) -> Interval:
        """Return a metric's value with its margin."""
        return Interval(metric.get_value(metrics) or 0.0, self.margins(metrics, sites).get(metric.name, 0.0))


def evaluation_fraction(rounds: int) -> float:
    """Return the budget fraction for one evaluation. Each round's base model and the final model are evaluated.

    A study without training spends nearly the entire budget on its one evaluation.
    """
    return EVALUATION_FRACTION / (rounds + 1) if rounds else 1 - SIZES_FRACTION - COLUMNS_FRACTION


def metric_noise(study: Study) -> MetricNoise | None:
    """Return the noise that the built-in trainer adds in a study; None without differential privacy."""
    if study.privacy.epsilon is None:
        return None
    sigma = _gaussian_sigma(study.privacy.epsilon, study.privacy.delta)
    fraction = evaluation_fraction(study.rounds.last or 0)
    sizes_per_row = 2 if study.validation_sites else 1  # a validation-only site counts a row in both of its sizes
    return MetricNoise(sigma / math.sqrt(fraction), sigma * math.sqrt(sizes_per_row / SIZES_FRACTION))


def with_margins(study: Study, metrics: Metrics, sites: int = 1) -> tuple[Metrics, Margins]:
    """Return metrics for display, with their margins. A loss that noise may have made negative becomes 0."""
    if (noise := metric_noise(study)) is None:
        return metrics, {}
    margins = noise.margins(metrics, sites)
    if -2 * margins[LOSS.name] < metrics.loss < 0:
        margins[LOSS.name] -= metrics.loss  # some tasks do have a negative loss, which the margin must still cover
        metrics = replace(metrics, loss=0.0)
    return metrics, margins


def format_interval(value: float, margin: float) -> str:
    """Format a value to the second significant digit of its margin, e.g. "0.31 ± 0.12"."""
    decimals = min(max(1 - math.floor(math.log10(margin)), 0), 6)
    return f"{value:.{decimals}f} ± {margin:.{decimals}f}"


def margin_columns(margins: Margins) -> dict[str, float]:
    """Return margins under the names that they have in flat records."""
    return {f"{name}_margin": margin for name, margin in margins.items()}


@functools.lru_cache(maxsize=1024)
def _gaussian_sigma(epsilon: float, delta: float) -> float:
    """Approximate the sigma of the analytic Gaussian mechanism (Balle and Wang 2018). It calibrates no noise."""
    low, high = 1e-6, 1e12
    for _ in range(30):
        sigma = math.sqrt(low * high)
        a, b = epsilon * sigma - 0.5 / sigma, epsilon * sigma + 0.5 / sigma
        density = float(Context(prec=20).exp(Decimal(max(-a * a / 2, -1000.0)))) / math.sqrt(math.tau)
        tail = density * _mills_ratio(a) if a >= 0 else 1 - density * _mills_ratio(-a)
        low, high = (sigma, high) if tail - density * _mills_ratio(b) > delta else (low, sigma)
    return high


def _mills_ratio(x: float) -> float:
    """Approximate the normal distribution's tail divided by its density, for x >= 0."""
    return 1 / (0.661 * x + 0.339 * math.sqrt(x * x + 5.51))
