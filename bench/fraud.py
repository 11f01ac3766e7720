"""Fraud detection F1 score of five banks with local-only, federated and centralized training.

    python -m bench.fraud [--seeds 3]

Each seed generates one set of synthetic payments and runs ``p2pfl-node demo --story fraud`` once: five real nodes, ten
rounds, two leaders killed. The local-only and centralized baselines train the same network for the same number of
rounds. Prints JSON to stdout with one score per seed: "alone" (local-only, the mean of the five banks), "together"
(federated) and "pooled" (centralized).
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
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, choices=range(1, len(SEEDS) + 1), default=3, help="number of seeds")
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
