"""Noise calibration and privacy accounting, with Google's ``dp-accounting`` (privacy loss distributions, PLD).

A study's budget pays for DP-SGD and for queries, which are noisy releases of dataset sizes, column statistics and
evaluation statistics. Gaussian queries compose by adding 1 / sigma^2, so their costs are expressed as fractions of the
1 / sigma^2 of a single query that would spend the entire budget.
"""

import functools
import math
from typing import Any

from msgspec import Struct

from appliance.protocol.metric_noise import COLUMNS_FRACTION, EVALUATION_FRACTION, SIZES_FRACTION, evaluation_fraction
from appliance.protocol.study import Study

_QUERIES_FRACTION = SIZES_FRACTION + COLUMNS_FRACTION + EVALUATION_FRACTION
_MIN_NOISE_MULTIPLIER = 0.3
"""With a smaller noise multiplier, epsilon is too large to offer any protection."""
_NOISE_TOLERANCE = 0.002
"""Tolerance of the search for the noise multiplier."""


class PrivacyPlan(Struct, frozen=True, forbid_unknown_fields=True):
    """The allocation of a study's privacy budget at one site.

    Attributes:
        delta: the delta of the study's (epsilon, delta) guarantee.
        whole: the sigma at which a single Gaussian query of sensitivity 1 spends the entire budget.
        rows: the noisy size of the training set, as released by this site.
        cases: the noisy size of the validation set, as released by this site.
        rounds: the number of training rounds.
        steps: the number of DP-SGD steps per round.
        rate: the Poisson sampling rate.
        noise: the noise multiplier of DP-SGD.
    """

    delta: float
    whole: float
    rows: int
    cases: int
    rounds: int
    steps: int
    rate: float
    noise: float

    @property
    def evaluation_fraction(self) -> float:
        """The budget fraction for one evaluation."""
        return evaluation_fraction(self.rounds)

    def sigma_for(self, fraction: float) -> float:
        """Return the sigma at which a query of sensitivity 1 spends this fraction of the budget."""
        return self.whole / math.sqrt(fraction)


class PrivacySpent(Struct, frozen=True, forbid_unknown_fields=True):
    """The privacy budget that one study has spent at a site.

    Attributes:
        plan: the allocation of the study's budget.
        rounds: the number of rounds trained with DP-SGD.
        shares: the fraction of the budget spent on queries: dataset sizes, column statistics and evaluations.
    """

    plan: PrivacyPlan
    rounds: int = 0
    shares: float = SIZES_FRACTION

    def with_charge(self, rounds: int = 0, fraction: float = 0.0) -> "PrivacySpent | None":
        """Return the total after an additional charge, or None if that exceeds the study's budget."""
        rounds, total_fraction = self.rounds + rounds, self.shares + fraction
        limit = self.exhausted().shares
        is_within_budget = rounds <= self.plan.rounds and total_fraction <= limit * (1 + 1e-9)
        return PrivacySpent(self.plan, rounds, total_fraction) if is_within_budget else None

    def exhausted(self) -> "PrivacySpent":
        """Return the most that the study can spend. Without training, queries may use the entire budget."""
        return PrivacySpent(self.plan, self.plan.rounds, _QUERIES_FRACTION if self.plan.rounds else 1.0)

    def since(self, earlier: "PrivacySpent") -> "PrivacySpent":
        """Return what was spent since ``earlier``."""
        return PrivacySpent(self.plan, self.rounds - earlier.rounds, self.shares - earlier.shares)


def full_budget_sigma(study: Study) -> float:
    """Return the sigma at which one Gaussian query of sensitivity 1 spends the study's entire budget."""
    import dp_accounting  # noqa: PLC0415 - loads SciPy, which takes a second and which most trainers don't need

    return float(dp_accounting.get_sigma_gaussian(study.privacy.epsilon, study.privacy.delta))


def calibrate_plan(study: Study, sigma: float, train_size: int, validation_size: int) -> PrivacyPlan:
    """Calibrate the noise multiplier so that the budget lasts through the last round. The sizes are the noisy ones."""
    from scipy.optimize import brentq  # noqa: PLC0415 - as above

    training, epsilon = study.training, study.privacy.epsilon or 0.0
    rounds, steps = study.rounds.last or 0, training.epochs * max(1, round(train_size / training.batch_size))
    sample_rate = min(1.0, training.batch_size / train_size)

    def plan(noise_multiplier: float) -> PrivacyPlan:
        return PrivacyPlan(
            study.privacy.delta, sigma, train_size, validation_size, rounds, steps, sample_rate, noise_multiplier
        )

    def excess_epsilon(noise_multiplier: float) -> float:
        return compute_epsilon((PrivacySpent(plan(noise_multiplier), rounds, _QUERIES_FRACTION),)) - epsilon

    low = high = _MIN_NOISE_MULTIPLIER
    while excess_epsilon(high) > 0:
        low, high = high, 2 * high
    return plan(
        low
        if low == high
        else min(brentq(excess_epsilon, low, high, xtol=_NOISE_TOLERANCE) + 2 * _NOISE_TOLERANCE, high)
    )


@functools.lru_cache(maxsize=64)
def compute_epsilon(
    all_spent: tuple[PrivacySpent, ...], legacy: tuple[PrivacySpent, ...] = (), delta: float | None = None
) -> float:
    """Return the composed epsilon of these studies, for adding or removing a sample.

    Args:
        legacy: budget spent by version 0.1, where adding or removing a sample could move others between the training
            and validation sets (``LedgerEntry.stable_spent``). It is accounted under replace-one adjacency, which costs
            up to twice as much.
        delta: None for the smallest of the studies' deltas.
    """
    from dp_accounting import NeighboringRelation  # noqa: PLC0415 - as above

    delta = delta or min(spent.plan.delta for spent in (*all_spent, *legacy))
    if all_spent and legacy:
        delta /= 2
    return _compose(all_spent, NeighboringRelation.ADD_OR_REMOVE_ONE, delta) + _compose(
        legacy, NeighboringRelation.REPLACE_ONE, delta
    )


def _compose(all_spent: tuple[PrivacySpent, ...], relation: Any, delta: float) -> float:
    import dp_accounting  # noqa: PLC0415 - as above

    if not all_spent:
        return 0.0
    steps = sum(spent.rounds * spent.plan.steps for spent in all_spent)
    # The result is always an upper bound. A coarse discretization is fast, but very loose over many steps.
    accountant = dp_accounting.pld.PLDAccountant(relation, min(max(2 / (steps + 1), 1e-4), 3e-3))
    for spent in all_spent:
        plan = spent.plan
        if spent.shares > 0:
            accountant.compose(dp_accounting.GaussianDpEvent(plan.sigma_for(spent.shares)))
        if spent.rounds:
            step = dp_accounting.PoissonSampledDpEvent(plan.rate, dp_accounting.GaussianDpEvent(plan.noise))
            accountant.compose(dp_accounting.SelfComposedDpEvent(step, spent.rounds * plan.steps))
    return float(accountant.get_epsilon(delta))
