"""The synthetic payments match the fraud demo's description, and are reproducible."""

import numpy as np
import pytest

from appliance.demo.fraud import scenario
from appliance.demo.fraud.payments import (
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
    training, validation = (
        generate_payments(bank, SEEDS[0], held_out=False),
        generate_payments(bank, SEEDS[0], held_out=True),
    )
    for payments, kinds in (
        (training, set(range(len(FRAUD_TYPES))) - set(MISSING_FRAUD_TYPES[bank])),
        (validation, set(range(len(FRAUD_TYPES)))),
    ):
        rates = [float(np.mean(payments.fraud_type == kind)) for kind in range(len(FRAUD_TYPES))]
        assert {kind for kind, rate in enumerate(rates) if rate} == kinds
        assert all(MIN_FRAUD_RATE * 0.5 < rates[kind] < MAX_FRAUD_RATE * 1.5 for kind in kinds)
        assert not payments.label[payments.fraud_type < 0].any()


def test_perfect_detector_reaches_documented_f1() -> None:
    payments = [generate_payments(bank, seed, held_out=True) for bank in range(BANKS) for seed in SEEDS]
    fraud, labelled = (
        np.concatenate([each.fraud_type >= 0 for each in payments]),
        np.concatenate([each.label for each in payments]),
    )
    assert 2 * (fraud & labelled).sum() / (fraud.sum() + labelled.sum()) == pytest.approx(
        scenario.PERFECT_F1, abs=0.005
    )


def test_generated_payments_match_golden_values() -> None:
    """Results on different payments would not be comparable with the published ones."""
    payments = generate_payments(0, SEEDS[0], held_out=True)
    assert np.bincount(payments.fraud_type + 1).tolist() == [19845, 20, 48, 68, 19]
    assert payments.columns["amount"].sum() == pytest.approx(2382732.4, abs=1)
