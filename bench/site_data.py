"""Small non-IID datasets for simulated sites. A site's validation rows have the same skew as its training rows."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv

from appliance.demo.fraud.payments import BANKS, generate_payments
from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer.loading.task_code import code_digest

TASKS = Path(__file__).with_name("tasks")
MIN_VALIDATION_ROWS = 12
FRAUD_OVERSAMPLING = 6
"""Raises the fraud rate to about 5 %, so that a few thousand rows suffice."""


def image_task(factory: str, **options: str) -> TaskSettings:
    """Return the settings for a task of ``tasks/bench_images.py``."""
    name = f"bench_images:{factory}"
    return TaskSettings(name, "table", code_digest(name, TASKS), options=options)


@dataclass(frozen=True)
class Images:
    """One site's images. ``held_out`` marks the validation rows."""

    images: np.ndarray
    labels: np.ndarray
    held_out: np.ndarray

    def with_swapped_labels(self) -> "Images":
        return replace(self, labels=9 - self.labels)

    def with_wrong_units(self) -> "Images":
        return replace(self, images=self.images * np.float32(255))

    def write(self, stem: Path, number: int = 0) -> Data:
        np.savez(stem, images=self.images, labels=self.labels, held_out=self.held_out)
        return Data("table", stem.with_suffix(".npz"), shard=number, shards=number + 1)


@dataclass(frozen=True)
class Payments:
    """One bank's payments. ``held_out`` marks the validation rows."""

    columns: dict[str, np.ndarray]
    labels: np.ndarray
    held_out: np.ndarray

    def with_swapped_labels(self) -> "Payments":
        return replace(self, labels=~self.labels)

    def with_wrong_units(self) -> "Payments":
        """Amounts in cents, and seconds instead of hours."""
        scaled = {name: self.columns[name] * factor for name, factor in (("amount", 100), ("hours_since_last", 3600))}
        return replace(self, columns=self.columns | scaled)

    def write(self, stem: Path, _number: int = 0) -> Data:
        table = pa.table({**self.columns, "fraud": np.where(self.labels, "yes", "no")})
        files = stem.with_suffix(".csv"), stem.with_suffix(".validation.csv")
        for file, rows in zip(files, (~self.held_out, self.held_out), strict=True):
            pyarrow.csv.write_csv(table.filter(rows), file)
        return Data("table", *files)


@functools.cache
def _read_mnist(data: Path, split: str) -> tuple[np.ndarray, np.ndarray]:
    images = np.fromfile(data / f"MNIST/raw/{split}-images-idx3-ubyte", np.uint8, offset=16)
    labels = np.fromfile(data / f"MNIST/raw/{split}-labels-idx1-ubyte", np.uint8, offset=8)
    return images.reshape(-1, 28, 28), labels.astype(np.int64)


def _validation_mask(training_rows: int) -> np.ndarray:
    return np.arange(training_rows + max(training_rows // 4, MIN_VALIDATION_ROWS)) >= training_rows


def mnist_sites(data: Path, sizes: Sequence[int], alpha: float, seed: int) -> list[Images]:
    """Return disjoint sites with these numbers of training rows, and labels from Dirichlet(alpha) distributions."""
    rng, (images, labels) = np.random.default_rng(seed), _read_mnist(data, "train")
    pools = [list(rng.permutation(np.flatnonzero(labels == digit))) for digit in range(10)]
    sites = []
    for held_out in map(_validation_mask, sizes):
        rows = [pools[digit].pop() for digit in rng.choice(10, held_out.size, p=rng.dirichlet([alpha] * 10))]
        sites.append(Images(images[rows], labels[rows], held_out))
    return sites


def mnist_test_set(data: Path) -> Images:
    """Return MNIST's test images as a site's validation set. A task needs one training row."""
    images, labels = _read_mnist(data, "t10k")
    return Images(images, labels, np.arange(len(labels)) > 0)


def _sample_payments(number: int, seed: int, held_out: np.ndarray, *, has_all_types: bool) -> Payments:
    payments = generate_payments(number % BANKS, 100 * seed + number // BANKS, held_out=has_all_types)
    odds = np.where(payments.fraud_type >= 0, FRAUD_OVERSAMPLING, 1)
    rng = np.random.default_rng((seed, number))
    rows = rng.permutation(rng.choice(odds.size, held_out.size, replace=False, p=odds / odds.sum()))
    columns = {name: values[rows] for name, values in {**payments.columns, **payments.categorical}.items()}
    return Payments(columns, payments.label[rows], held_out)


def payment_sites(sizes: Sequence[int], seed: int) -> list[Payments]:
    """Return banks with these numbers of training rows. Each lacks one or two of the four fraud types."""
    masks = map(_validation_mask, sizes)
    return [_sample_payments(number, seed, mask, has_all_types=False) for number, mask in enumerate(masks)]


def payment_test_set(seed: int) -> Payments:
    """Return 10,000 payments with all fraud types as a site's validation set, and a few training rows."""
    banks = [_sample_payments(bank, seed, np.arange(2020) >= 20, has_all_types=True) for bank in range(BANKS)]
    columns = {name: np.concatenate([bank.columns[name] for bank in banks]) for name in banks[0].columns}
    return Payments(columns, *map(np.concatenate, zip(*((bank.labels, bank.held_out) for bank in banks), strict=True)))
