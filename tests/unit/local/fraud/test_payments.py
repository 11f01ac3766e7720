"""The synthetic payments match the fraud demo's description, and are reproducible."""

import numpy as np
import pytest

from appliance.local.fraud import scenario
from appliance.local.fraud.payments import (
    BANKS,
    FRAUD_TYPES,
    MAX_FRAUD_RATE,
    MIN_FRAUD_RATE,
    MISSING_FRAUD_TYPES,
    SEEDS,
    generate_payments,
)


@pytest.mark.parametrize("bank", range(BANKS))
def test_bank_trains_on_some_fraud_types_and_is_evaluated_on_all(bank: int) -> None:
    trained, tested = (
        generate_payments(bank, SEEDS[0], held_out=False),
        generate_payments(bank, SEEDS[0], held_out=True),
    )
    for made, kinds in (
        (trained, set(range(len(FRAUD_TYPES))) - set(MISSING_FRAUD_TYPES[bank])),
        (tested, set(range(len(FRAUD_TYPES)))),
    ):
        shares = [float(np.mean(made.fraud_type == kind)) for kind in range(len(FRAUD_TYPES))]
        assert {kind for kind, share in enumerate(shares) if share} == kinds
        assert all(MIN_FRAUD_RATE * 0.5 < shares[kind] < MAX_FRAUD_RATE * 1.5 for kind in kinds)
        assert not made.label[made.fraud_type < 0].any()


def test_perfect_detector_reaches_documented_f1() -> None:
    made = [generate_payments(bank, seed, held_out=True) for bank in range(BANKS) for seed in SEEDS]
    fraud, noticed = (
        np.concatenate([each.fraud_type >= 0 for each in made]),
        np.concatenate([each.label for each in made]),
    )
    assert 2 * (fraud & noticed).sum() / (fraud.sum() + noticed.sum()) == pytest.approx(scenario.PERFECT_F1, abs=0.005)


def test_generated_payments_match_golden_values() -> None:
    """Results on different payments would not be comparable with the published ones."""
    made = generate_payments(0, SEEDS[0], held_out=True)
    assert np.bincount(made.fraud_type + 1).tolist() == [19845, 20, 48, 68, 19]
    assert made.columns["amount"].sum() == pytest.approx(2382732.4, abs=1)
