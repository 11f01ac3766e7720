"""``python -m tests.attacks``: prints the tables of docs/privacy.md.

One of five sites is the attacker. It sees either every other site's update, as the aggregator does with the exchange
``sealed``, or only their sum, as every site does with ``sum``. A run with MNIST takes about twenty minutes.
"""

import argparse
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from appliance.common.settings import Data
from appliance.trainer import datasets
from tests.attacks.members import Setting, infer
from tests.attacks.traces import Traces, diagnoses, names

SEEDS = range(20)
TRACES: tuple[tuple[str, Callable[[Sequence[int], int], Traces], tuple[int, ...]], ...] = (
    ("names, equal sites", names, (300, 300, 300, 300, 300)),
    ("names, uneven sites", names, (300, 100, 300, 500, 700)),
    ("diagnoses, equal sites", diagnoses, (1000, 1000, 1000, 1000, 1000)),
    ("diagnoses, uneven sites", diagnoses, (1000, 300, 1000, 3000, 9000)),
)
MNIST = (
    (Setting(rows=500, epochs=5, rounds=5), 20),
    (Setting(rows=5000, epochs=1, rounds=5), 5),
    (Setting(rows=10_000, epochs=1, rounds=5), 5),
)
DIGITS = ((Setting(rows=230, epochs=5, rounds=5), 20),)
"""Smaller, because the bundled dataset has few images."""


def main() -> None:
    """Print the results of each attack."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "mnist", type=Path, nargs="?", help="a directory with MNIST/raw, for more records than the bundled dataset"
    )
    folder = parser.parse_args().mnist
    _print_traces()
    _print_remainders()
    _print_members(folder)


def _print_traces() -> None:
    print("Inferring a site's values. True positives / false positives:\n")
    print("| values | present | update | masked update | sum | unique to the site | two sums, one without the site |")
    print("|---|---|---|---|---|---|---|")
    all_seen = {title: [attack(patients, seed) for seed in SEEDS] for title, attack, patients in TRACES}
    for title, seen in all_seen.items():
        has, alone = np.mean([[one.values, one.unique] for one in seen], axis=0)
        update, masked, total, missed = (
            f"{found:.1f} / {wrong:.1f}"
            for found, wrong in np.mean(
                [[one.in_update, one.in_masked, one.in_sum, one.missed] for one in seen], axis=0
            )
        )
        print(f"| {title} | {has:.1f} | {update} | {masked} | {total} | {alone:.1f} | {missed} |")
    print("\nAttributing a value in the sum to the only site that has it. Accuracy in percent:\n")
    print("| values | accuracy | chance |")
    print("|---|---|---|")
    for title, seen in all_seen.items():
        chance = 100 * np.mean([one.chance for one in seen])
        print(f"| {title} | {_interval([one.site for one in seen])} | {chance:.1f} |", flush=True)


def _print_remainders() -> None:
    print("\nA site subtracts its own update from the sum. Distance of the remainder from another site's update:\n")
    print("| updates in the sum | error | names: true / false positives |")
    print("|---|---|---|")
    for sites in (2, 3, 5):
        seen = names([300] * sites, seed=1)
        print(f"| {sites} | {100 * seen.error:.4f} % | {seen.in_sum[0]} / {seen.in_sum[1]} |", flush=True)


def _print_members(mnist: Path | None) -> None:
    print("\nMembership inference. True positive rate minus false positive rate, in percentage points:\n")
    print("| rows per site | observed | this site vs. no site | this site vs. another site |")
    print("|---|---|---|---|")
    data = Data() if mnist is None else Data(source="mnist", path=mnist)
    with tempfile.TemporaryDirectory(prefix="attacks.") as cache:
        images = datasets.load(data, Path(cache)).training
    for setting, trials in DIGITS if mnist is None else MNIST:
        single, sums = zip(*(infer(images, setting, seed) for seed in range(trials)), strict=True)
        missing = [infer(images, setting, seed, missing=1)[1] for seed in range(trials)]
        for seen, found in (("single updates", single), ("sums", sums), ("sums, one without the site", missing)):
            cells = _interval([one.site for one in found]), _interval([one.whose for one in found])
            print(f"| {setting.rows} | {seen} | {' | '.join(cells)} |", flush=True)


def _interval(shares: Sequence[float]) -> str:
    """Format the mean and the half-width of its 95 % confidence interval, in percent."""
    return f"{100 * np.mean(shares):.1f} ± {196 * np.std(shares, ddof=1) / len(shares) ** 0.5:.1f}"


if __name__ == "__main__":
    main()
