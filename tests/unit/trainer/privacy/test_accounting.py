"""Privacy accounting and noise calibration, checked against Opacus and dp-accounting."""

import warnings

import pytest
from dp_accounting import (
    GaussianDpEvent,
    NeighboringRelation,
    PoissonSampledDpEvent,
    SelfComposedDpEvent,
)
from dp_accounting.pld import PLDAccountant
from msgspec.structs import replace

from appliance.protocol.metric_noise import COLUMNS_FRACTION, EVALUATION_FRACTION
from appliance.trainer.privacy.accounting import (
    PrivacyPlan,
    PrivacySpent,
    calibrate_plan,
    compute_epsilon,
    full_budget_sigma,
)
from tests.unit.trainer.privacy.points import study

NEGLIGIBLE = 1e-9


def spent(noise: float, rate: float, steps: int, rounds: int = 10) -> PrivacySpent:
    """Return the privacy spent by training alone."""
    return PrivacySpent(PrivacyPlan(1e-5, 1.0, 1000, 100, rounds, steps, rate, noise), rounds, NEGLIGIBLE)


def opacus_epsilon(*studies: PrivacySpent) -> float:
    """Return the epsilon from the PRV accountant of Opacus (numerical composition, Gopi et al. 2021)."""
    with warnings.catch_warnings(action="ignore"):
        from opacus.accountants import PRVAccountant  # noqa: PLC0415 - warns as it is imported

        accountant = PRVAccountant()
        accountant.history = [(each.plan.noise, each.plan.rate, each.rounds * each.plan.steps) for each in studies]
        return float(accountant.get_epsilon(1e-5))


@pytest.mark.slow
@pytest.mark.parametrize(
    "studies",
    [
        (spent(0.55, 64 / 12_000, 188),),
        (spent(1.2, 0.1, 10),),
        (spent(3.0, 0.5, 2), spent(1.0, 0.01, 50)),
    ],
)
def test_epsilon_matches_opacus_prv_accountant(studies: tuple[PrivacySpent, ...]) -> None:
    ours, theirs = compute_epsilon(studies), opacus_epsilon(*studies)
    assert ours == pytest.approx(theirs, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [0.5, 8.0, 500.0])
def test_calibrated_plan_spends_full_budget_by_last_round(epsilon: float) -> None:
    private_study = study(epsilon=epsilon, last=20)
    plan = calibrate_plan(private_study, full_budget_sigma(private_study), train_size=400, validation_size=100)
    assert (plan.steps, plan.rate, plan.rounds) == (20, 0.05, 20)
    fully_spent = PrivacySpent(plan).with_charge(rounds=20, fraction=COLUMNS_FRACTION + EVALUATION_FRACTION)
    assert fully_spent is not None
    assert fully_spent.with_charge(rounds=1) is None
    assert fully_spent.with_charge(fraction=0.01) is None
    assert compute_epsilon((fully_spent,)) <= epsilon
    assert compute_epsilon((fully_spent,)) > 0.97 * epsilon or epsilon == 500, (
        "more noise than needed would cost accuracy"
    )
    assert compute_epsilon((PrivacySpent(plan, 10),)) < compute_epsilon((fully_spent,))


def test_evaluation_only_study_spends_full_budget_on_evaluation() -> None:
    private_study = replace(study(epsilon=3.0, last=0), initial="study:points")
    plan = calibrate_plan(private_study, full_budget_sigma(private_study), train_size=400, validation_size=100)
    evaluated = PrivacySpent(plan).with_charge(fraction=plan.evaluation_fraction)
    assert evaluated is not None
    assert 0.97 * 3 < compute_epsilon((evaluated,)) <= 3
    assert evaluated.with_charge(fraction=plan.evaluation_fraction) is None
    assert evaluated.with_charge(rounds=1) is None


@pytest.mark.slow
def test_epsilon_uses_add_or_remove_one_adjacency() -> None:
    """Spending from versions in which one sample could change the split of others uses replace-one adjacency."""
    private_study = study(epsilon=3.0, last=10)
    fully_spent = PrivacySpent(
        calibrate_plan(private_study, full_budget_sigma(private_study), train_size=1600, validation_size=400)
    ).with_charge(10, COLUMNS_FRACTION + EVALUATION_FRACTION)
    assert fully_spent is not None
    plan = fully_spent.plan
    epsilons = {}
    for relation in (NeighboringRelation.ADD_OR_REMOVE_ONE, NeighboringRelation.REPLACE_ONE):
        accountant = PLDAccountant(relation, 1e-3)
        accountant.compose(GaussianDpEvent(plan.sigma_for(fully_spent.shares)))
        step = PoissonSampledDpEvent(plan.rate, GaussianDpEvent(plan.noise))
        accountant.compose(SelfComposedDpEvent(step, plan.rounds * plan.steps))
        epsilons[relation] = accountant.get_epsilon(plan.delta)
    assert compute_epsilon((fully_spent,)) == pytest.approx(epsilons[NeighboringRelation.ADD_OR_REMOVE_ONE], rel=0.02)
    assert compute_epsilon((), (fully_spent,)) == pytest.approx(epsilons[NeighboringRelation.REPLACE_ONE], rel=0.02)
    assert epsilons[NeighboringRelation.ADD_OR_REMOVE_ONE] <= 3 < epsilons[NeighboringRelation.REPLACE_ONE]
