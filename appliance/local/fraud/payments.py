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
PAYMENTS = 100_000
"""Training set size per bank."""
TESTED = 20_000
"""Validation set size per bank. The validation set has every fraud type."""
SEEDS = (11, 12, 13, 14, 15)
"""Results are medians over these seeds, which were chosen before any model was trained."""
UNNOTICED = 0.1
NEVER_SEEN = ((0,), (1,), (2,), (3,), (0, 2))
"""The fraud types missing from each bank's training data, as indices into ``FRAUD_TYPES``."""
LEAST_SHARE, MOST_SHARE = 0.001, 0.005
"""Bounds for the fraction of payments that have a given fraud type. The fractions differ between banks."""

Columns = dict[str, NDArray[np.float64]]
COUNTRIES = ("ch", "de", "fr", "it", "at", "es", "uk", "us")
SHOPS = ("food", "fuel", "travel", "clothes", "electronics", "games", "rent", "cash")


def _distance(random: np.random.Generator, payments: Columns) -> None:
    """Two payments too far apart for the time between them, even by plane."""
    count = len(payments["amount"])
    payments["hours_since_last"] = random.uniform(0.1, 2.0, count)
    payments["km_from_last"] = random.uniform(3000, 12_000, count)


def _new_account(random: np.random.Generator, payments: Columns) -> None:
    """A large amount from an account that was opened a few days ago."""
    count = len(payments["amount"])
    payments["account_days"] = random.uniform(1, 20, count)
    payments["amount"] = random.uniform(3000, 9000, count)


def _dormant(random: np.random.Generator, payments: Columns) -> None:
    """A large amount from an account that has been inactive for months."""
    count = len(payments["amount"])
    payments["hours_since_last"] = random.uniform(24 * 200, 24 * 700, count)
    payments["account_days"] = random.uniform(900, 6000, count)
    payments["amount"] = random.uniform(700, 3000, count)


def _activity(random: np.random.Generator, payments: Columns) -> None:
    """Many payments in one day by a customer who usually makes few."""
    count = len(payments["amount"])
    payments["payments_today"] = random.integers(15, 40, count).astype(float)
    payments["payments_usual"] = random.uniform(0.1, 2.0, count)
    payments["hours_since_last"] = random.uniform(0.05, 0.8, count)


KINDS: Mapping[str, Callable[[np.random.Generator, Columns], None]] = {
    "impossible distance": _distance,
    "large amount on a new account": _new_account,
    "dormant account": _dormant,
    "sudden activity": _activity,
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
    texts: Mapping[str, NDArray[np.str_]]
    kind: NDArray[np.int64]
    noticed: NDArray[np.bool_]

    def write(self, path: Path) -> None:
        """Write the payments as a CSV file."""
        label = np.where(self.noticed, "yes", "no")
        numbers = {name: column.round(3) for name, column in self.columns.items()}
        pyarrow.csv.write_csv(pa.table({**numbers, **self.texts, "fraud": label}), path)


def payments(bank: int, seed: int, *, tested: bool) -> Payments:
    """Generate a bank's payments, deterministically from the seed.

    With ``held_out``, generate the validation set, which has every fraud type.
    """
    random = np.random.default_rng((seed, bank, int(tested)))
    count = TESTED if tested else PAYMENTS
    # A bank has the same fraud rates in its training and validation sets.
    shares = np.random.default_rng((seed, bank)).uniform(LEAST_SHARE, MOST_SHARE, len(KINDS))
    if not tested:
        shares[list(NEVER_SEEN[bank])] = 0.0
    kind = random.choice(np.arange(-1, len(KINDS)), count, p=[1 - shares.sum(), *shares])
    columns = _honest(random, count, bank)
    for number, change in enumerate(KINDS.values()):
        chosen = kind == number
        some = {name: column[chosen] for name, column in columns.items()}
        change(random, some)
        for name, column in some.items():
            columns[name][chosen] = column
    texts = {"country": random.choice(COUNTRIES, count), "shop": random.choice(SHOPS, count)}
    return Payments(columns, texts, kind, (kind >= 0) & (random.random(count) >= UNNOTICED))


def _honest(random: np.random.Generator, count: int, bank: int) -> Columns:
    """Generate legitimate payments, including distant ones, large ones, and ones after inactivity or on busy days."""
    usual = random.lognormal(0.3, 0.9, count)
    today = random.poisson(usual).astype(float) + 1
    hours = random.exponential(24 / usual)
    asleep = random.random(count) < 0.01
    hours[asleep] = random.uniform(24 * 150, 24 * 700, asleep.sum())
    # Legitimate customers had enough time to travel.
    travels = random.random(count) < 0.05
    distance = random.exponential(8.0, count)
    distance[travels] = random.uniform(100, 10_000, travels.sum())
    hours[travels] = np.maximum(hours[travels], distance[travels] / random.uniform(60, 700, travels.sum()))
    amount = random.lognormal(3.4 + 0.1 * bank, 1.1, count)
    dear = random.random(count) < 0.01
    amount[dear] = random.uniform(1000, 9000, dear.sum())
    age = random.uniform(1, 6000, count)
    age[dear] = random.uniform(200, 6000, dear.sum())
    amount[asleep] = np.minimum(amount[asleep], random.uniform(5, 300, asleep.sum()))
    return {
        "amount": amount,
        "account_days": age,
        "hours_since_last": hours,
        "km_from_last": distance,
        "payments_today": today,
        "payments_usual": usual,
        "hour_of_day": random.normal(14, 4, count) % 24,
    }
