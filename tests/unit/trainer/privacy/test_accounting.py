"""What the ledger says has been spent, beside an independent calculation."""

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

from appliance.trainer.privacy.accounting import (
    COLUMNS,
    JUDGING,
    PrivacyPlan,
    PrivacySpent,
    epsilon_of,
    plan_of,
    whole_noise,
)
from tests.unit.trainer.privacy.points import study

NEARLY_NOTHING = 1e-9


def spent(noise: float, rate: float, steps: int, rounds: int = 10) -> PrivacySpent:
    """Return what only training has spent."""
    return PrivacySpent(PrivacyPlan(1e-5, 1.0, 1000, 100, rounds, steps, rate, noise), rounds, NEARLY_NOTHING)


def by_opacus(*studies: PrivacySpent) -> float:
    """Return the epsilon by numerical composition of privacy random variables (Gopi et al. 2021), as Opacus has it."""
    with warnings.catch_warnings(action="ignore"):
        from opacus.accountants import PRVAccountant  # noqa: PLC0415 - warns as it is imported

        accountant = PRVAccountant()
        accountant.history = [(each.plan.noise, each.plan.rate, each.rounds * each.plan.steps) for each in studies]
        return float(accountant.get_epsilon(1e-5))


@pytest.mark.parametrize(
    "studies",
    [
        (spent(0.55, 64 / 12_000, 188),),
        (spent(1.2, 0.1, 10),),
        (spent(3.0, 0.5, 2), spent(1.0, 0.01, 50)),
    ],
)
def test_the_ledger_agrees_with_the_accountant_of_opacus(studies: tuple[PrivacySpent, ...]) -> None:
    ours, theirs = epsilon_of(studies), by_opacus(*studies)
    assert ours == pytest.approx(theirs, rel=0.02)


@pytest.mark.parametrize("epsilon", [0.5, 8.0, 500.0])
def test_a_plan_spends_its_budget_by_the_last_round_and_no_more(epsilon: float) -> None:
    wanted = study(epsilon=epsilon, last=20)
    plan = plan_of(wanted, whole_noise(wanted), rows=400, cases=100)
    assert (plan.steps, plan.rate, plan.rounds) == (20, 0.05, 20)
    everything = PrivacySpent(plan).with_more(rounds=20, share=COLUMNS + JUDGING)
    assert everything is not None
    assert everything.with_more(rounds=1) is None
    assert everything.with_more(share=0.01) is None
    assert epsilon_of((everything,)) <= epsilon
    assert epsilon_of((everything,)) > 0.97 * epsilon or epsilon == 500, "more noise than needed would cost accuracy"
    assert epsilon_of((PrivacySpent(plan, 10),)) < epsilon_of((everything,))


def test_a_study_that_only_judges_has_the_budget_for_that() -> None:
    wanted = replace(study(epsilon=3.0, last=0), initial="study:points")
    plan = plan_of(wanted, whole_noise(wanted), rows=400, cases=100)
    judged = PrivacySpent(plan).with_more(share=plan.judging)
    assert judged is not None
    assert 0.97 * 3 < epsilon_of((judged,)) <= 3
    assert judged.with_more(share=plan.judging) is None
    assert judged.with_more(rounds=1) is None


def test_epsilon_is_about_one_row_more_or_less() -> None:
    """As ``dp-accounting`` defines it. What was spent when such a row moved others counts as another content."""
    wanted = study(epsilon=3.0, last=10)
    everything = PrivacySpent(plan_of(wanted, whole_noise(wanted), rows=1600, cases=400)).with_more(
        10, COLUMNS + JUDGING
    )
    assert everything is not None
    plan = everything.plan
    found = {}
    for relation in (NeighboringRelation.ADD_OR_REMOVE_ONE, NeighboringRelation.REPLACE_ONE):
        accountant = PLDAccountant(relation, 1e-3)
        accountant.compose(GaussianDpEvent(plan.noise_of(everything.shares)))
        step = PoissonSampledDpEvent(plan.rate, GaussianDpEvent(plan.noise))
        accountant.compose(SelfComposedDpEvent(step, plan.rounds * plan.steps))
        found[relation] = accountant.get_epsilon(plan.delta)
    assert epsilon_of((everything,)) == pytest.approx(found[NeighboringRelation.ADD_OR_REMOVE_ONE], rel=0.02)
    assert epsilon_of((), (everything,)) == pytest.approx(found[NeighboringRelation.REPLACE_ONE], rel=0.02)
    assert found[NeighboringRelation.ADD_OR_REMOVE_ONE] <= 3 < found[NeighboringRelation.REPLACE_ONE]
