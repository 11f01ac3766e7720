"""What it is worth to five banks to learn together: F1 alone, together, and with all payments in one place.

    python -m bench.fraud [--seeds 3]

Each seed is one set of made-up payments, and one run of ``p2pfl-node demo --story fraud``: five real nodes, ten rounds,
two leaders killed. Alone and in one place the same network trains for as many rounds. JSON on standard output: a figure
for each seed, and for "alone" the mean of the five banks.
"""

import argparse
import json
import statistics
import sys
import tempfile
from pathlib import Path

from appliance.local.fraud.payments import SEEDS
from appliance.local.fraud.scenario import compare, learn_together, write_files
from bench.isolation import exit_when_terminated


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, choices=range(1, len(SEEDS) + 1), default=3, help="how many")
    arguments = parser.parse_args()
    exit_when_terminated()
    found: dict[str, list[float]] = {"alone": [], "together": [], "pooled": []}
    for seed in SEEDS[: arguments.seeds]:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            banks = write_files(Path(folder, "payments"), seed)
            together = learn_together(Path(folder, "cluster"), banks, lambda line: print(line, file=sys.stderr))
            alone, pooled = compare(Path(folder, "payments"), banks)
        metrics = together[-1].metrics
        assert metrics is not None
        for name, f1 in (("alone", statistics.fmean(alone)), ("together", metrics.f1 or 0.0), ("pooled", pooled)):
            found[name].append(round(f1, 4))
    json.dump(found, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    main()
