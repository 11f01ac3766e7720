"""How much noise a study needs, and how much of its budget is spent: calculated by Google's ``dp-accounting``."""

import functools
import math
from collections.abc import Iterable
from typing import Any

from msgspec import Struct

from appliance.common.study import Study

SIZES, COLUMNS, JUDGING = 0.01, 0.04, 0.1
"""Shares of a budget, as parts of 1 / noise^2: for how many rows there are, for a table's columns, and for how good the
study's models are. The rest is for training."""
_TOLD = SIZES + COLUMNS + JUDGING
_LEAST_NOISE = 0.3
"""The least noise of a step. With less, epsilon is so large that it protects nobody."""
_EXACT = 0.002
"""The tolerance in the search for a step's noise."""


class PrivacyPlan(Struct, frozen=True, forbid_unknown_fields=True):
    """How a study spends its privacy budget at a site.

    Attributes:
        delta: the study's.
        whole: the noise with which a single answer costs the whole budget.
        rows, cases: the noisy numbers of training rows and held-out rows that this site tells.
        rounds: how many rounds are trained.
        steps: how many training steps a round has.
        rate: the chance of each row to be in a step.
        noise: of a step, as a multiple of the longest gradient that a row may have.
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
        """The share of the budget for judging one model: each round's base, and the last model.

        Nearly all of it if nothing is trained.
        """
        return JUDGING / (self.rounds + 1) if self.rounds else 1 - SIZES - COLUMNS

    def noise_of(self, share: float) -> float:
        """Return the noise with which an answer costs this share of the budget, if a row can change it by 1."""
        return self.whole / math.sqrt(share)


class PrivacySpent(Struct, frozen=True, forbid_unknown_fields=True):
    """What one study has spent at a site.

    Attributes:
        rounds: how many rounds were trained.
        shares: the share of the budget that all other answers have cost.
    """

    plan: PrivacyPlan
    rounds: int = 0
    shares: float = SIZES

    def with_more(self, rounds: int = 0, share: float = 0.0) -> "PrivacySpent | None":
        """Return the sum after these further costs; None if it exceeds the study's own budget."""
        rounds, shares = self.rounds + rounds, self.shares + share
        most = _TOLD if self.plan.rounds else 1  # without training, all of the budget is for answers
        is_planned = rounds <= self.plan.rounds and shares <= most * (1 + 1e-9)
        return PrivacySpent(self.plan, rounds, shares) if is_planned else None

    def since(self, earlier: "PrivacySpent") -> "PrivacySpent":
        """Return what was spent since ``earlier``."""
        return PrivacySpent(self.plan, self.rounds - earlier.rounds, self.shares - earlier.shares)


def whole_noise(study: Study) -> float:
    """Return ``PrivacyPlan.whole`` of a study with a budget."""
    import dp_accounting  # noqa: PLC0415 - loads SciPy, a second that most trainers don't need

    return float(dp_accounting.get_sigma_gaussian(study.privacy.epsilon, study.privacy.delta))


def plan_of(study: Study, whole: float, rows: int, cases: int) -> PrivacyPlan:
    """Return the plan with which a study's budget lasts to its last round; ``rows`` and ``cases``: as in ``PrivacyPlan``."""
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
    """Return the total epsilon of these studies, at the smallest of their deltas.

    It holds for one row more or less.

    Args:
        earlier: spent by version 0.1, where one row more or less could move others (``LedgerEntry.exact``). It counts
            as a change of a row's content, which costs up to twice as much.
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
    # The result is never too small. A coarse grid is quick, but with many steps the result is much too large.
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
