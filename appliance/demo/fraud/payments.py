"""Synthetic payments of five banks, with four fraud types. Each bank's training data has only some of the types.

Fraud differs from legitimate payments only in combinations of features, never in a single one: legitimate customers
also travel far, but not within an hour. A tenth of all fraud is labelled as legitimate (label noise), in both the
training and the validation set, so a model that detects all fraud reaches an F1 of 0.947.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
from numpy.typing import NDArray

BANKS = 5
TRAIN_SIZE = 100_000
"""Training set size per bank."""
VALIDATION_SIZE = 20_000
"""Validation set size per bank. The validation set has every fraud type."""
SEEDS = (11, 12, 13, 14, 15)
"""Results are medians over these seeds, which were chosen before any model was trained."""
MISLABELLED_FRACTION = 0.1
MISSING_FRAUD_TYPES = ((0,), (1,), (2,), (3,), (0, 2))
"""The fraud types missing from each bank's training data, as indices into ``FRAUD_TYPES``."""
MIN_FRAUD_RATE = 0.001
MAX_FRAUD_RATE = 0.005
"""Bounds for the fraction of payments that have a given fraud type. The fractions differ between banks."""
_LEGITIMATE = -1

Columns = dict[str, NDArray[np.float64]]
COUNTRIES = ("ch", "de", "fr", "it", "at", "es", "uk", "us")
SHOPS = ("food", "fuel", "travel", "clothes", "electronics", "games", "rent", "cash")


def _impossible_distance(rng: np.random.Generator, payments: Columns) -> None:
    """Two payments too far apart for the time between them, even by plane."""
    count = len(payments["amount"])
    payments["hours_since_last"] = rng.uniform(0.1, 2.0, count)
    payments["km_from_last"] = rng.uniform(3000, 12_000, count)


def _new_account(rng: np.random.Generator, payments: Columns) -> None:
    """A large amount from an account that was opened a few days ago."""
    count = len(payments["amount"])
    payments["account_days"] = rng.uniform(1, 20, count)
    payments["amount"] = rng.uniform(3000, 9000, count)


def _dormant_account(rng: np.random.Generator, payments: Columns) -> None:
    """A large amount from an account that has been inactive for months."""
    count = len(payments["amount"])
    payments["hours_since_last"] = rng.uniform(24 * 200, 24 * 700, count)
    payments["account_days"] = rng.uniform(900, 6000, count)
    payments["amount"] = rng.uniform(700, 3000, count)


def _sudden_activity(rng: np.random.Generator, payments: Columns) -> None:
    """Many payments in one day by a customer who usually makes few."""
    count = len(payments["amount"])
    payments["payments_today"] = rng.integers(15, 40, count).astype(float)
    payments["payments_usual"] = rng.uniform(0.1, 2.0, count)
    payments["hours_since_last"] = rng.uniform(0.05, 0.8, count)


FRAUD_TYPES: Mapping[str, Callable[[np.random.Generator, Columns], None]] = {
    "impossible distance": _impossible_distance,
    "large amount on a new account": _new_account,
    "dormant account": _dormant_account,
    "sudden activity": _sudden_activity,
}


@dataclass(frozen=True, slots=True)
class Payments:
    """Payments of one bank.

    Attributes:
        columns: the numeric columns, by name.
        categorical: the categorical columns, by name.
        fraud_type: an index into ``FRAUD_TYPES``, or -1 for legitimate payments. Not visible to training.
        label: whether the payment is labelled as fraud.
    """

    columns: Columns
    categorical: Mapping[str, NDArray[np.str_]]
    fraud_type: NDArray[np.int64]
    label: NDArray[np.bool_]

    def write(self, path: Path) -> None:
        """Write the payments as a CSV file."""
        label = np.where(self.label, "yes", "no")
        numbers = {name: column.round(3) for name, column in self.columns.items()}
        table = pa.table({**numbers, **self.categorical, "fraud": label})
        pyarrow.csv.write_csv(table, path)


def generate_payments(bank: int, seed: int, *, held_out: bool) -> Payments:
    """Generate a bank's payments, deterministically from the seed.

    With ``held_out``, generate the validation set, which has every fraud type.
    """
    rng = np.random.default_rng((seed, bank, int(held_out)))
    count = VALIDATION_SIZE if held_out else TRAIN_SIZE

    # A bank has the same fraud rates in its training and validation sets.
    bank_rng = np.random.default_rng((seed, bank))
    fraud_rates = bank_rng.uniform(MIN_FRAUD_RATE, MAX_FRAUD_RATE, len(FRAUD_TYPES))
    if not held_out:
        fraud_rates[list(MISSING_FRAUD_TYPES[bank])] = 0.0
    payment_types = np.arange(_LEGITIMATE, len(FRAUD_TYPES))
    legitimate_rate = 1 - fraud_rates.sum()
    fraud_type = rng.choice(payment_types, count, p=[legitimate_rate, *fraud_rates])

    columns = _legitimate_payments(rng, count, bank)
    for index, inject_fraud in enumerate(FRAUD_TYPES.values()):
        mask = fraud_type == index
        subset = {name: column[mask] for name, column in columns.items()}
        inject_fraud(rng, subset)
        for name, column in subset.items():
            columns[name][mask] = column

    categorical = {"country": rng.choice(COUNTRIES, count), "shop": rng.choice(SHOPS, count)}
    is_fraud = fraud_type != _LEGITIMATE
    is_noticed = rng.random(count) >= MISLABELLED_FRACTION
    return Payments(columns=columns, categorical=categorical, fraud_type=fraud_type, label=is_fraud & is_noticed)


def _legitimate_payments(rng: np.random.Generator, count: int, bank: int) -> Columns:
    """Generate legitimate payments, including distant ones, large ones, and ones after inactivity or on busy days."""
    usual = rng.lognormal(0.3, 0.9, count)
    today = rng.poisson(usual).astype(float) + 1
    hours = rng.exponential(24 / usual)
    dormant = rng.random(count) < 0.01
    hours[dormant] = rng.uniform(24 * 150, 24 * 700, dormant.sum())

    # Legitimate customers had enough time to travel.
    travels = rng.random(count) < 0.05
    distance = rng.exponential(8.0, count)
    distance[travels] = rng.uniform(100, 10_000, travels.sum())
    km_per_hour = rng.uniform(60, 700, travels.sum())
    hours[travels] = np.maximum(hours[travels], distance[travels] / km_per_hour)

    amount = rng.lognormal(3.4 + 0.1 * bank, 1.1, count)
    large = rng.random(count) < 0.01
    amount[large] = rng.uniform(1000, 9000, large.sum())
    age = rng.uniform(1, 6000, count)
    age[large] = rng.uniform(200, 6000, large.sum())
    max_dormant_amount = rng.uniform(5, 300, dormant.sum())
    amount[dormant] = np.minimum(amount[dormant], max_dormant_amount)

    return {
        "amount": amount,
        "account_days": age,
        "hours_since_last": hours,
        "km_from_last": distance,
        "payments_today": today,
        "payments_usual": usual,
        "hour_of_day": rng.normal(14, 4, count) % 24,
    }
