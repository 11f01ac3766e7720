"""Noise calibration and privacy accounting, with Google's ``dp-accounting`` (privacy loss distributions, PLD).

A study's budget pays for DP-SGD and for queries, which are noisy releases of dataset sizes, column statistics and
evaluation statistics. Gaussian queries compose by adding 1 / sigma^2, so their costs are expressed as fractions of the
1 / sigma^2 of a single query that would spend the entire budget.
"""

import functools
import math
from typing import TYPE_CHECKING

from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.protocol.metric_noise import QUERIES_FRACTION, SIZES_FRACTION, evaluation_fraction
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.protocol.study import Study

if TYPE_CHECKING:
    from dp_accounting import NeighboringRelation

ROW_COUNTS_FRACTION = 0.03
"""The budget fraction for the histogram of each person's rows, or else for the training size (``noisy_sizes``)."""
_PERSONS_FRACTION = ROW_COUNTS_FRACTION + SIZES_FRACTION
"""What a task by person pays in addition: for that histogram, and for persons who are in both sets."""

_MIN_NOISE_MULTIPLIER = 0.3
"""With a smaller noise multiplier, epsilon is too large to offer any protection."""
_NOISE_TOLERANCE = 0.002
"""Tolerance of the search for the noise multiplier."""
_ROUNDING_TOLERANCE = 1e-9
"""The relative amount by which a sum of budget fractions may exceed its limit."""
_MIN_DISCRETIZATION = 1e-4
_MAX_DISCRETIZATION = 3e-3


class PrivacyPlan(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The allocation of a study's privacy budget at one site.

    Attributes:
        delta: the delta of the study's (epsilon, delta) guarantee.
        whole: the sigma at which a single Gaussian query of sensitivity 1 spends the entire budget.
        rows: the noisy size of the training set, as released by this site.
        cases: the noisy size of the validation set, as released by this site.
        rounds: the number of training rounds.
        steps: the number of DP-SGD steps per round. A round of trees is one step with a sampling rate of 1.
        rate: the Poisson sampling rate.
        noise: the noise multiplier of DP-SGD.
        unit: what the guarantee protects. It is stored unless it is a row, as for all releases before 0.9.
        id_column: the declared ``id`` if the unit is the person; otherwise empty.
        max_rows: for a task by person, the most rows that count for one person; otherwise 0. ``rows`` then counts these
            rows, and ``cases`` counts them in units of ``max_rows``.
        has_single_events: for a task by person, whether one of two classes seldom occurs twice in a person.
    """

    delta: float
    whole: float
    rows: int
    cases: int
    rounds: int
    steps: int
    rate: float
    noise: float
    unit: PrivacyUnit = "row"
    id_column: str = ""
    max_rows: int = 0
    has_single_events: bool = False

    @property
    def opening_fraction(self) -> float:
        """The budget fraction for the releases from which this plan follows."""
        if self.max_rows:
            return SIZES_FRACTION + _PERSONS_FRACTION
        return SIZES_FRACTION

    @property
    def queries_fraction(self) -> float:
        """The budget fraction for all queries. Without training, they may use the entire budget."""
        if not self.rounds:  # nor are there column statistics, whose fraction pays for the persons
            return 1.0
        if self.max_rows:
            return QUERIES_FRACTION + _PERSONS_FRACTION
        return QUERIES_FRACTION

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
        total_rounds = self.rounds + rounds
        total_fraction = self.shares + fraction
        max_fraction = self.exhausted().shares * (1 + _ROUNDING_TOLERANCE)
        if total_rounds <= self.plan.rounds and total_fraction <= max_fraction:
            return PrivacySpent(plan=self.plan, rounds=total_rounds, shares=total_fraction)
        return None

    def exhausted(self) -> "PrivacySpent":
        """Return the most that the study can spend."""
        return PrivacySpent(plan=self.plan, rounds=self.plan.rounds, shares=self.plan.queries_fraction)

    def since(self, earlier: "PrivacySpent") -> "PrivacySpent":
        """Return what was spent since ``earlier``."""
        return PrivacySpent(plan=self.plan, rounds=self.rounds - earlier.rounds, shares=self.shares - earlier.shares)


def full_budget_sigma(study: Study) -> float:
    """Return the sigma at which one Gaussian query of sensitivity 1 spends the study's entire budget."""
    import dp_accounting  # noqa: PLC0415 - loads SciPy, which takes a second and which most trainers don't need

    return float(dp_accounting.get_sigma_gaussian(study.privacy.epsilon, study.privacy.delta))


def calibrate_plan(
    study: Study, sigma: float, train_size: int, validation_size: int, *, max_rows: int = 0
) -> PrivacyPlan:
    """Return a plan whose noise multiplier makes the budget last through the last round.

    ``sigma`` is the study's ``full_budget_sigma``. Both sizes must already include their noise.
    """
    from scipy.optimize import brentq  # noqa: PLC0415 - SciPy is slow to load

    training = study.training
    epsilon = study.privacy.epsilon or 0.0
    rounds = study.rounds.last or 0
    if study.has_private_trees:  # a round is one Gaussian query on all rows
        steps = 1
        sample_rate = 1.0
        min_noise = max(_MIN_NOISE_MULTIPLIER, sigma * math.sqrt(rounds))
    else:
        steps_per_epoch = max(1, round(train_size / training.batch_size))
        steps = training.steps or training.epochs * steps_per_epoch
        sample_rate = min(1.0, training.batch_size / train_size)
        min_noise = _MIN_NOISE_MULTIPLIER

    def plan(noise_multiplier: float) -> PrivacyPlan:
        return PrivacyPlan(
            delta=study.privacy.delta,
            whole=sigma,
            rows=train_size,
            cases=validation_size,
            rounds=rounds,
            steps=steps,
            rate=sample_rate,
            noise=noise_multiplier,
            max_rows=max_rows,
        )

    def excess_epsilon(noise_multiplier: float) -> float:
        candidate = plan(noise_multiplier)
        shares = candidate.queries_fraction if rounds else QUERIES_FRACTION
        spent = PrivacySpent(plan=candidate, rounds=rounds, shares=shares)
        return compute_epsilon((spent,)) - epsilon

    # Accounting for little noise is slow, so the search goes there only if it must.
    high = 8 * min_noise
    # Far more than steps without any sampling would need.
    max_noise = 100 * sigma * math.sqrt(max(1, rounds * steps))
    while excess_epsilon(high) > 0:
        if high > max_noise:
            raise OperatorError(
                f"no noise can be calibrated for epsilon {epsilon:g} at delta {study.privacy.delta:g}",
                remedy="raise privacy.delta or privacy.epsilon",
            )
        high *= 2
    while high > min_noise and excess_epsilon(high / 2) <= 0:
        high /= 2
    if high == min_noise:
        return plan(min_noise)

    root = brentq(excess_epsilon, high / 2, high, xtol=_NOISE_TOLERANCE)
    noise_multiplier = min(root + 2 * _NOISE_TOLERANCE, high)  # the search may end slightly below the true root
    return plan(noise_multiplier)


@functools.lru_cache(maxsize=64)
def compute_epsilon(
    all_spent: tuple[PrivacySpent, ...], legacy: tuple[PrivacySpent, ...] = (), delta: float | None = None
) -> float:
    """Return the composed epsilon of these studies, for adding or removing a privacy unit.

    Args:
        legacy: budget spent by version 0.1, where adding or removing a sample could move others between the training
            and validation sets (``LedgerEntry.stable_spent``). It is accounted under replace-one adjacency, which costs
            up to twice as much.
        delta: None for the smallest of the studies' deltas.
    """
    from dp_accounting import NeighboringRelation  # noqa: PLC0415 - loads SciPy, which is slow

    if not delta:
        delta = min(spent.plan.delta for spent in (*all_spent, *legacy))
    if all_spent and legacy:  # the epsilons and the deltas of the two parts add up (basic composition)
        delta /= 2

    stable_epsilon = _compose(all_spent, NeighboringRelation.ADD_OR_REMOVE_ONE, delta)
    legacy_epsilon = _compose(legacy, NeighboringRelation.REPLACE_ONE, delta)
    return stable_epsilon + legacy_epsilon


def _compose(all_spent: tuple[PrivacySpent, ...], relation: "NeighboringRelation", delta: float) -> float:
    """Return the epsilon of all queries and DP-SGD steps of these studies, at this delta."""
    import dp_accounting  # noqa: PLC0415 - loads SciPy, which is slow

    if not all_spent:
        return 0.0

    # The result is always an upper bound. A coarse discretization is fast, but very loose over many steps.
    steps = sum(spent.rounds * spent.plan.steps for spent in all_spent)
    discretization = 2 / (steps + 1)
    discretization = min(max(discretization, _MIN_DISCRETIZATION), _MAX_DISCRETIZATION)
    accountant = dp_accounting.pld.PLDAccountant(relation, discretization)

    for spent in all_spent:
        plan = spent.plan
        if spent.shares > 0:
            queries = dp_accounting.GaussianDpEvent(plan.sigma_for(spent.shares))
            accountant.compose(queries)
        if spent.rounds:
            noisy_sum = dp_accounting.GaussianDpEvent(plan.noise)
            step = dp_accounting.PoissonSampledDpEvent(plan.rate, noisy_sum)
            training = dp_accounting.SelfComposedDpEvent(step, spent.rounds * plan.steps)
            accountant.compose(training)
    return float(accountant.get_epsilon(delta))
