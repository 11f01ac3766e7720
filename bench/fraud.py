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

from appliance.local.demo.fraud.payments import SEEDS
from appliance.local.demo.fraud.scenario import train_baselines, train_federated, write_datasets
from bench.isolation import exit_on_sigterm


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, choices=range(1, len(SEEDS) + 1), default=3, help="number of seeds")
    arguments = parser.parse_args()
    exit_on_sigterm()
    scores: dict[str, list[float]] = {"alone": [], "together": [], "pooled": []}
    for seed in SEEDS[: arguments.seeds]:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            banks = write_datasets(Path(directory, "payments"), seed)
            federated = train_federated(Path(directory, "cluster"), banks, lambda line: print(line, file=sys.stderr))
            local_only, centralized = train_baselines(Path(directory, "payments"), banks)
        metrics = federated[-1].metrics
        assert metrics is not None
        for name, f1 in (
            ("alone", statistics.fmean(local_only)),
            ("together", metrics.f1 or 0.0),
            ("pooled", centralized),
        ):
            scores[name].append(round(f1, 4))
    json.dump(scores, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    main()
