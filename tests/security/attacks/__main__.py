"""``python -m tests.security.attacks``: prints the tables of docs/internals/threats.md.

One of five sites is the attacker. It sees either every other site's update, as the aggregator does with the exchange
``sealed``, or only their sum, as every site does with ``sum``. A run with MNIST takes about twenty minutes.
"""

import argparse
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from appliance.protocol.settings import Data
from appliance.trainer import datasets
from tests.security.attacks.members import Experiment, infer_membership
from tests.security.attacks.traces import Leakage, attack_diagnoses, attack_names

SEEDS = range(20)
LEAKAGE_ATTACKS: tuple[tuple[str, Callable[[Sequence[int], int], Leakage], tuple[int, ...]], ...] = (
    ("names, equal sites", attack_names, (300, 300, 300, 300, 300)),
    ("names, uneven sites", attack_names, (300, 100, 300, 500, 700)),
    ("diagnoses, equal sites", attack_diagnoses, (1000, 1000, 1000, 1000, 1000)),
    ("diagnoses, uneven sites", attack_diagnoses, (1000, 300, 1000, 3000, 9000)),
)
MNIST = (
    (Experiment(rows=500, epochs=5, rounds=5), 20),
    (Experiment(rows=5000, epochs=1, rounds=5), 5),
    (Experiment(rows=10_000, epochs=1, rounds=5), 5),
)
DIGITS = ((Experiment(rows=230, epochs=5, rounds=5), 20),)
"""Smaller, because the bundled dataset has few images."""


def main() -> None:
    """Print the results of each attack."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "mnist", type=Path, nargs="?", help="a directory with MNIST/raw, for more records than the bundled dataset"
    )
    directory = parser.parse_args().mnist
    _print_value_leakage()
    _print_remainders()
    _print_membership_inference(directory)


def _print_value_leakage() -> None:
    print("Inferring a site's values. True positives / false positives:\n")
    print("| values | present | update | masked update | sum | unique to the site | two sums, one without the site |")
    print("|---|---|---|---|---|---|---|")
    all_results = {title: [attack(patients, seed) for seed in SEEDS] for title, attack, patients in LEAKAGE_ATTACKS}
    for title, results in all_results.items():
        present, unique = np.mean([[result.values, result.unique] for result in results], axis=0)
        update, masked, total, missed = (
            f"{true_positives:.1f} / {false_positives:.1f}"
            for true_positives, false_positives in np.mean(
                [[result.in_update, result.in_masked, result.in_sum, result.by_differencing] for result in results],
                axis=0,
            )
        )
        print(f"| {title} | {present:.1f} | {update} | {masked} | {total} | {unique:.1f} | {missed} |")
    print("\nAttributing a value in the sum to the only site that has it. Accuracy in percent:\n")
    print("| values | accuracy | chance |")
    print("|---|---|---|")
    for title, results in all_results.items():
        chance = 100 * np.mean([result.chance for result in results])
        print(
            f"| {title} | {_format_interval([result.attribution_accuracy for result in results])} | {chance:.1f} |",
            flush=True,
        )


def _print_remainders() -> None:
    print("\nA site subtracts its own update from the sum. Distance of the remainder from another site's update:\n")
    print("| updates in the sum | error | names: true / false positives |")
    print("|---|---|---|")
    for sites in (2, 3, 5):
        result = attack_names([300] * sites, seed=1)
        print(f"| {sites} | {100 * result.error:.4f} % | {result.in_sum[0]} / {result.in_sum[1]} |", flush=True)


def _print_membership_inference(mnist: Path | None) -> None:
    print("\nMembership inference. True positive rate minus false positive rate, in percentage points:\n")
    print("| rows per site | observed | this site vs. no site | this site vs. another site |")
    print("|---|---|---|---|")
    data = Data() if mnist is None else Data(source="mnist", path=mnist)
    with tempfile.TemporaryDirectory(prefix="attacks.") as cache:
        images = datasets.load(data, Path(cache)).training
    for setting, trials in DIGITS if mnist is None else MNIST:
        single, sums = zip(*(infer_membership(images, setting, seed) for seed in range(trials)), strict=True)
        missing = [infer_membership(images, setting, seed, missing=1)[1] for seed in range(trials)]
        for view, results in (("single updates", single), ("sums", sums), ("sums, one without the site", missing)):
            cells = (
                _format_interval([result.vs_non_member for result in results]),
                _format_interval([result.vs_other_site for result in results]),
            )
            print(f"| {setting.rows} | {view} | {' | '.join(cells)} |", flush=True)


def _format_interval(rates: Sequence[float]) -> str:
    """Format the mean and the half-width of its 95 % confidence interval, in percent."""
    return f"{100 * np.mean(rates):.1f} ± {196 * np.std(rates, ddof=1) / len(rates) ** 0.5:.1f}"


if __name__ == "__main__":
    main()
