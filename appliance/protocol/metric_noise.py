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

# Fractions of the privacy budget, in terms of 1 / sigma^2. Training gets the remainder.
SIZES_FRACTION = 0.01
"""The budget fraction for dataset sizes."""
COLUMNS_FRACTION = 0.04
"""The budget fraction for column statistics."""
EVALUATION_FRACTION = 0.1
"""The budget fraction for all evaluations together."""
QUERIES_FRACTION = SIZES_FRACTION + COLUMNS_FRACTION + EVALUATION_FRACTION

ACCURACY_FRACTION = 0.8
"""Fraction of an evaluation's budget for the number of correct predictions. The loss gets the remainder."""
LOSS_BOUND = 5.0
"""Clipping bound for a sample's absolute loss. For reference, guessing among ten classes gives a loss of 2.3."""
MAX_RELATIVE_NOISE = 0.05
"""Limit on sigma relative to the size of the validation set. Above it, the site reports no evaluation statistics."""
MIN_ROWS_IN_SIGMAS = 15
"""With this many rows for each standard deviation of the noise, a typical column's scale is found."""
_Z = 2.6
"""The z-score for 99 % coverage. With 95 %, some pair among a few dozen rounds would often differ by noise alone."""
_CLIPPED_MEAN = 0.4
"""The mean of max(0, x) for a standard normal x."""
_CLIPPED_STD = 0.6
"""The standard deviation of max(0, x) for a standard normal x."""
_BISECTION_STEPS = 30

MARGIN_NOTE = "± is the 99 % margin of the noise that differential privacy adds."

Margins = dict[MetricName, float]
"""The 99 % margin of error of each noisy metric; empty without differential privacy."""


class Interval(Struct, frozen=True, forbid_unknown_fields=True):
    """A noisy value of a metric, with its margin."""

    value: float
    margin: float

    def is_worse_than(self, other: "Interval", metric: MetricSpec) -> bool:
        """Return whether this value is worse than ``other`` by more than the sum of their margins."""
        return metric.improvement(other.value, self.value) > self.margin + other.margin


@dataclass(frozen=True, slots=True)
class MetricNoise:
    """The standard deviations of one site's noise.

    Attributes:
        evaluation: the standard deviation for a whole evaluation, at sensitivity 1.
        size: the standard deviation of the noise on the site's row count.
    """

    evaluation: float
    size: float

    def margins(self, metrics: Metrics, sites: int = 1) -> Margins:
        """Return the margins of metrics that were pooled over at most ``sites`` sites."""
        rows = max(1, metrics.samples)
        count_sigma = self.evaluation / math.sqrt(ACCURACY_FRACTION)

        # A site with too few rows reports nothing, so the total rows bound the number of sites that added noise.
        max_reporting_sites = math.ceil(MAX_RELATIVE_NOISE * rows / count_sigma)
        reporting_sites = max(1, min(sites, max_reporting_sites))
        factor = _Z * math.sqrt(reporting_sites)

        def sigma_of_mean(sigma: float, mean: float) -> float:
            """Return the noise on a pooled mean, from one site's noise on the sum (``sigma``) and on the row count."""
            sum_variance = sigma * sigma
            size_variance = mean * self.size * mean * self.size
            return math.sqrt(sum_variance + size_variance) / rows

        loss_fraction = 1.0
        if metrics.has_accuracy:
            loss_fraction -= ACCURACY_FRACTION
        loss_sigma = LOSS_BOUND * self.evaluation / math.sqrt(loss_fraction)
        clipped_loss = min(abs(metrics.loss), LOSS_BOUND)
        loss_margin = factor * sigma_of_mean(loss_sigma, clipped_loss)
        if not metrics.has_accuracy:
            return {LOSS.name: loss_margin}

        # Each site clips its accuracy to 1. That bias does not average out over the sites.
        clipped_factor = _CLIPPED_MEAN * reporting_sites + _CLIPPED_STD * factor
        accuracy_margin = max(factor, clipped_factor) * sigma_of_mean(count_sigma, metrics.accuracy)
        return {ACCURACY.name: accuracy_margin, LOSS.name: loss_margin}

    def interval(self, metric: MetricSpec, metrics: Metrics, sites: int = 1) -> Interval:
        """Return a metric's value with its margin. An undefined value or margin is 0."""
        value = metric.get_value(metrics) or 0.0
        margins = self.margins(metrics, sites)
        return Interval(value=value, margin=margins.get(metric.name, 0.0))


def evaluation_fraction(rounds: int) -> float:
    """Return the budget fraction for one evaluation. Each round's base model and the final model are evaluated.

    A study without training spends nearly the entire budget on its one evaluation.
    """
    if not rounds:
        return 1 - SIZES_FRACTION - COLUMNS_FRACTION
    return EVALUATION_FRACTION / (rounds + 1)


def metric_noise(study: Study) -> MetricNoise | None:
    """Return the noise that the built-in trainer adds in a study; None without differential privacy."""
    if study.privacy.epsilon is None:
        return None

    sigma = _gaussian_sigma(study.privacy.epsilon, study.privacy.delta)
    fraction = evaluation_fraction(study.rounds.last or 0)
    sizes_per_row = 2 if study.validation_sites else 1  # a validation-only site counts a row in both of its sizes
    evaluation_sigma = sigma / math.sqrt(fraction)
    size_sigma = sigma * math.sqrt(sizes_per_row / SIZES_FRACTION)
    return MetricNoise(evaluation=evaluation_sigma, size=size_sigma)


def min_validation_rows(study: Study) -> int:
    """Approximate the noisy number of validation rows from which a site reports metrics; 0 without privacy."""
    noise = metric_noise(study)
    if noise is None:
        return 0
    return math.ceil(noise.evaluation / math.sqrt(ACCURACY_FRACTION) / MAX_RELATIVE_NOISE)


def min_column_rows(study: Study, columns: int, sites: int) -> int:
    """Approximate the training rows that all sites together need for the noisy counts of this many numeric columns."""
    sigma = _gaussian_sigma(study.privacy.epsilon or 0.0, study.privacy.delta)
    return math.ceil(MIN_ROWS_IN_SIGMAS * sigma * math.sqrt(columns * sites / COLUMNS_FRACTION))


def tree_round_sigma(study: Study) -> float:
    """Approximate the noise multiplier of each round of private trees, by which the nodes regularize the leaves."""
    sigma = _gaussian_sigma(study.privacy.epsilon or 0.0, study.privacy.delta)
    return sigma * math.sqrt((study.rounds.last or 1) / (1 - QUERIES_FRACTION))


def with_margins(study: Study, metrics: Metrics, sites: int = 1) -> tuple[Metrics, Margins]:
    """Return metrics for display, with their margins. A loss that noise may have made negative becomes 0."""
    noise = metric_noise(study)
    if noise is None:
        return metrics, {}

    margins = noise.margins(metrics, sites)
    may_be_negative_by_noise = -2 * margins[LOSS.name] < metrics.loss < 0
    if may_be_negative_by_noise:
        margins[LOSS.name] -= metrics.loss  # some tasks do have a negative loss, which the margin must still cover
        metrics = replace(metrics, loss=0.0)
    return metrics, margins


def format_interval(value: float, margin: float) -> str:
    """Format a value to the second significant digit of its margin, e.g. "0.31 ± 0.12"."""
    exponent = math.floor(math.log10(margin))
    decimals = min(max(1 - exponent, 0), 6)
    return f"{value:.{decimals}f} ± {margin:.{decimals}f}"


def margin_columns(margins: Margins) -> dict[str, float]:
    """Return margins under the names that they have in flat records."""
    return {f"{name}_margin": margin for name, margin in margins.items()}


@functools.lru_cache(maxsize=1024)
def _gaussian_sigma(epsilon: float, delta: float) -> float:
    """Approximate the sigma of the analytic Gaussian mechanism (Balle and Wang 2018), by bisection.

    The result is never used to calibrate noise.
    """
    low = 1e-6
    high = 1e12
    for _ in range(_BISECTION_STEPS):
        sigma = math.sqrt(low * high)
        if _gaussian_delta(epsilon, sigma) > delta:
            low = sigma
        else:
            high = sigma
    return high


def _gaussian_delta(epsilon: float, sigma: float) -> float:
    """Approximate the Gaussian mechanism's delta, Q(a) - exp(epsilon) Q(b), where Q is the standard normal tail."""
    a = epsilon * sigma - 0.5 / sigma
    b = epsilon * sigma + 0.5 / sigma

    # Unlike ``math.exp``, the decimal exponential gives the same bits on every machine.
    exponent = max(-a * a / 2, -1000.0)
    exponential = Context(prec=20).exp(Decimal(exponent))
    density_at_a = float(exponential) / math.sqrt(math.tau)

    if a >= 0:
        tail_at_a = density_at_a * _mills_ratio(a)
    else:
        tail_at_a = 1 - density_at_a * _mills_ratio(-a)

    # The density at a equals exp(epsilon) times the density at b.
    return tail_at_a - density_at_a * _mills_ratio(b)


def _mills_ratio(x: float) -> float:
    """Approximate the normal distribution's tail divided by its density, for x >= 0."""
    return 1 / (0.661 * x + 0.339 * math.sqrt(x * x + 5.51))
