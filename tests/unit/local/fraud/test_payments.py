"""The made-up payments are what the story says of them, and always the same."""

import numpy as np
import pytest

from appliance.local.fraud import scenario
from appliance.local.fraud.payments import BANKS, KINDS, LEAST_SHARE, MOST_SHARE, NEVER_SEEN, SEEDS, payments


@pytest.mark.parametrize("bank", range(BANKS))
def test_each_bank_lacks_kinds_of_fraud_and_is_tested_on_all(bank: int) -> None:
    trained, tested = payments(bank, SEEDS[0], tested=False), payments(bank, SEEDS[0], tested=True)
    for made, kinds in ((trained, set(range(len(KINDS))) - set(NEVER_SEEN[bank])), (tested, set(range(len(KINDS))))):
        shares = [float(np.mean(made.kind == kind)) for kind in range(len(KINDS))]
        assert {kind for kind, share in enumerate(shares) if share} == kinds
        assert all(LEAST_SHARE * 0.5 < shares[kind] < MOST_SHARE * 1.5 for kind in kinds)
        assert not made.noticed[made.kind < 0].any()


def test_a_model_that_finds_all_fraud_reaches_what_the_table_says() -> None:
    made = [payments(bank, seed, tested=True) for bank in range(BANKS) for seed in SEEDS]
    fraud, noticed = np.concatenate([each.kind >= 0 for each in made]), np.concatenate([each.noticed for each in made])
    assert 2 * (fraud & noticed).sum() / (fraud.sum() + noticed.sum()) == pytest.approx(scenario.PERFECT, abs=0.005)


def test_the_payments_do_not_change() -> None:
    """Results of other payments can't be compared with those that are published."""
    made = payments(0, SEEDS[0], tested=True)
    assert np.bincount(made.kind + 1).tolist() == [19845, 20, 48, 68, 19]
    assert made.columns["amount"].sum() == pytest.approx(2382732.4, abs=1)
