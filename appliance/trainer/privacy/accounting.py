"""Noise calibration and privacy accounting, with the PLD accountant of Google's ``dp-accounting``."""

import functools
import math
from collections.abc import Iterable
from typing import Any

from msgspec import Struct

from appliance.common.study import Study

SIZES, COLUMNS, JUDGING = 0.01, 0.04, 0.1
"""Budget fractions, in terms of 1 / sigma^2, for dataset sizes, column statistics and evaluation. Training gets the
remainder."""
_TOLD = SIZES + COLUMNS + JUDGING
_LEAST_NOISE = 0.3
"""With a smaller noise multiplier, epsilon is too large to offer any protection."""
_EXACT = 0.002
"""Tolerance of the search for the noise multiplier."""


class PrivacyPlan(Struct, frozen=True, forbid_unknown_fields=True):
    """The allocation of a study's privacy budget at one site.

    Attributes:
        delta: the study's delta.
        whole: the sigma at which a single Gaussian query of sensitivity 1 spends the entire budget.
        rows, cases: the noisy sizes of the training and validation sets, as released by this site.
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
    def judging(self) -> float:
        """The budget fraction for one evaluation. Each round's base model and the final model are evaluated.

        A study without training spends nearly the entire budget on its one evaluation.
        """
        return JUDGING / (self.rounds + 1) if self.rounds else 1 - SIZES - COLUMNS

    def noise_of(self, share: float) -> float:
        """Return the sigma at which a query of sensitivity 1 spends this fraction of the budget."""
        return self.whole / math.sqrt(share)


class PrivacySpent(Struct, frozen=True, forbid_unknown_fields=True):
    """The privacy budget that one study has spent at a site.

    Attributes:
        rounds: the number of rounds trained.
        shares: the budget fraction spent on all other queries.
    """

    plan: PrivacyPlan
    rounds: int = 0
    shares: float = SIZES

    def with_more(self, rounds: int = 0, share: float = 0.0) -> "PrivacySpent | None":
        """Return the total after an additional charge, or None if that exceeds the study's budget."""
        rounds, shares = self.rounds + rounds, self.shares + share
        most = _TOLD if self.plan.rounds else 1  # without training, queries may use the entire budget
        is_planned = rounds <= self.plan.rounds and shares <= most * (1 + 1e-9)
        return PrivacySpent(self.plan, rounds, shares) if is_planned else None

    def since(self, earlier: "PrivacySpent") -> "PrivacySpent":
        """Return what was spent since ``earlier``."""
        return PrivacySpent(self.plan, self.rounds - earlier.rounds, self.shares - earlier.shares)


def whole_noise(study: Study) -> float:
    """Return ``PrivacyPlan.whole`` of a study with a budget."""
    import dp_accounting  # noqa: PLC0415 - loads SciPy, which takes a second and which most trainers don't need

    return float(dp_accounting.get_sigma_gaussian(study.privacy.epsilon, study.privacy.delta))


def plan_of(study: Study, whole: float, rows: int, cases: int) -> PrivacyPlan:
    """Calibrate the noise multiplier so that the budget lasts through the last round. The sizes are the noisy ones."""
    from scipy.optimize import brentq  # noqa: PLC0415 - as above

    training, epsilon = study.training, study.privacy.epsilon or 0.0
    rounds, steps = study.rounds.last or 0, training.epochs * max(1, round(rows / training.batch_size))
    rate = min(1.0, training.batch_size / rows)

    def plan(noise: float) -> PrivacyPlan:
        return PrivacyPlan(study.privacy.delta, whole, rows, cases, rounds, steps, rate, noise)

    def missing(noise: float) -> float:
        return epsilon_of((PrivacySpent(plan(noise), rounds, _TOLD),)) - epsilon

    low = high = _LEAST_NOISE
    while missing(high) > 0:
        low, high = high, 2 * high
    return plan(low if low == high else min(brentq(missing, low, high, xtol=_EXACT) + 2 * _EXACT, high))


@functools.lru_cache(maxsize=64)
def epsilon_of(all_spent: tuple[PrivacySpent, ...], earlier: tuple[PrivacySpent, ...] = ()) -> float:
    """Return the composed epsilon of these studies at the smallest of their deltas, for adding or removing a sample.

    Args:
        legacy: budget spent by version 0.1, where adding or removing a sample could move others between the training
            and validation sets (``LedgerEntry.stable_spent``). It is accounted under replace-one adjacency, which costs
            up to twice as much.
    """
    from dp_accounting import NeighboringRelation  # noqa: PLC0415 - as above

    delta = min(spent.plan.delta for spent in (*all_spent, *earlier))
    if all_spent and earlier:
        delta /= 2
    return _composed(all_spent, NeighboringRelation.ADD_OR_REMOVE_ONE, delta) + _composed(
        earlier, NeighboringRelation.REPLACE_ONE, delta
    )


def _composed(all_spent: tuple[PrivacySpent, ...], relation: Any, delta: float) -> float:
    from dp_accounting import pld  # noqa: PLC0415 - as above

    if not all_spent:
        return 0.0
    steps = sum(spent.rounds * spent.plan.steps for spent in all_spent)
    # The result is always an upper bound. A coarse discretization is fast, but very loose over many steps.
    accountant = pld.PLDAccountant(relation, min(max(2 / (steps + 1), 1e-4), 3e-3))
    for event in _events(all_spent):
        accountant.compose(event)
    return float(accountant.get_epsilon(delta))


def _events(all_spent: Iterable[PrivacySpent]) -> list[Any]:
    import dp_accounting  # noqa: PLC0415 - as above

    events: list[Any] = []
    for spent in all_spent:
        plan = spent.plan
        if spent.shares > 0:
            events.append(dp_accounting.GaussianDpEvent(plan.noise_of(spent.shares)))
        if spent.rounds:
            step = dp_accounting.PoissonSampledDpEvent(plan.rate, dp_accounting.GaussianDpEvent(plan.noise))
            events.append(dp_accounting.SelfComposedDpEvent(step, spent.rounds * plan.steps))
    return events
