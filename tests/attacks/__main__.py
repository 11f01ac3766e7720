"""``python -m tests.attacks``: the figures of docs/privacy.md, as tables.

Of five sites one attacks. It sees each other one's update, as a leader does with the exchange ``sealed``, or only the
sum, as everybody does with ``sum``. With MNIST it takes about twenty minutes.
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
    ("names, sites alike", names, (300, 300, 300, 300, 300)),
    ("names, uneven sites", names, (300, 100, 300, 500, 700)),
    ("diagnoses, sites alike", diagnoses, (1000, 1000, 1000, 1000, 1000)),
    ("diagnoses, uneven sites", diagnoses, (1000, 300, 1000, 3000, 9000)),
)
MNIST = (
    (Setting(rows=500, epochs=5, rounds=5), 20),
    (Setting(rows=5000, epochs=1, rounds=5), 5),
    (Setting(rows=10_000, epochs=1, rounds=5), 5),
)
DIGITS = ((Setting(rows=230, epochs=5, rounds=5), 20),)
"""The images that come with the package are few."""


def main() -> None:
    """Print how much each attack finds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "mnist", type=Path, nargs="?", help="a folder with MNIST/raw, for more records than the package has"
    )
    folder = parser.parse_args().mnist
    _print_traces()
    _print_remainders()
    _print_members(folder)


def _print_traces() -> None:
    print("Which values does a site have? Found / wrong:\n")
    print("| values | it has | its update | its masked update | the sum | it alone has | two sums, one without it |")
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
    print("\nOf a value in one sum that only one site has: whose is it? Right guesses in percent:\n")
    print("| values | right | chance |")
    print("|---|---|---|")
    for title, seen in all_seen.items():
        chance = 100 * np.mean([one.chance for one in seen])
        print(f"| {title} | {_interval([one.site for one in seen])} | {chance:.1f} |", flush=True)


def _print_remainders() -> None:
    print("\nA site subtracts its own update from the sum. How far is the rest from another site's update?\n")
    print("| updates in the sum | error | names found / wrong |")
    print("|---|---|---|")
    for sites in (2, 3, 5):
        seen = names([300] * sites, seed=1)
        print(f"| {sites} | {100 * seen.error:.4f} % | {seen.in_sum[0]} / {seen.in_sum[1]} |", flush=True)


def _print_members(mnist: Path | None) -> None:
    print("\nWas a record trained on? True positive rate minus false positive rate, in points:\n")
    print("| rows a site | seen | this site's, or nobody's | this site's, or another one's |")
    print("|---|---|---|---|")
    data = Data() if mnist is None else Data(source="mnist", path=mnist)
    with tempfile.TemporaryDirectory(prefix="attacks.") as cache:
        images = datasets.load(data, Path(cache)).training
    for setting, trials in DIGITS if mnist is None else MNIST:
        single, sums = zip(*(infer(images, setting, seed) for seed in range(trials)), strict=True)
        missing = [infer(images, setting, seed, missing=1)[1] for seed in range(trials)]
        for seen, found in (("single updates", single), ("sums", sums), ("sums, one without it", missing)):
            cells = _interval([one.site for one in found]), _interval([one.whose for one in found])
            print(f"| {setting.rows} | {seen} | {' | '.join(cells)} |", flush=True)


def _interval(shares: Sequence[float]) -> str:
    """Return the mean and the half of its 95 % interval, in percent."""
    return f"{100 * np.mean(shares):.1f} ± {196 * np.std(shares, ddof=1) / len(shares) ** 0.5:.1f}"


if __name__ == "__main__":
    main()
