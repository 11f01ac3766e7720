"""Counts the rollbacks, limited updates and warnings in honest non-IID studies with shared site metrics.

    python -m bench.false_alarms DATA [--studies 50] [--first-seed 100]

DATA is a directory that contains MNIST/raw. A study's seed determines its model, its number of sites, their sizes and
their skew. Each runs in ``Simulation``, with the rules of a cluster. Prints JSON to stdout.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

import joblib
import msgspec
import numpy as np

from appliance.demo.fraud.scenario import TASK
from appliance.protocol.settings import Aggregation, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.simulation.secure_sum import SiteBehavior
from appliance.simulation.simulation import Simulation
from bench import site_data
from bench.site_checks import SiteChecks

ROUNDS = 10
MODELS = ("Mlp", "BatchNormCnn", "table")
SITE_COUNTS = (3, 4, 5, 8, 12, 20, 40)
TRAINING_ROWS, MIN_SITE_ROWS = 4000, 20


def run_study(data: Path, seed: int) -> dict[str, object]:
    """Return a study's setting, events and warnings."""
    rng = np.random.default_rng(seed)
    model, count = MODELS[seed % len(MODELS)], SITE_COUNTS[seed % len(SITE_COUNTS)]
    shares, alpha = rng.lognormal(0, 0.8, count), (0.1, 0.5)[seed % 2]
    if seed % 5 < 2:  # one site has 60 to 90 % of the rows
        shares[0] = shares[1:].sum() * rng.uniform(1.5, 9)
    rows = TRAINING_ROWS * (3 if model == "table" else 1)
    sizes = [max(round(rows * share), MIN_SITE_ROWS) for share in shares / shares.sum()]
    if model == "table":
        task, watch, sites = TASK, "f1", site_data.payment_sites(sizes, seed)
    else:
        task, watch, sites = site_data.image_task(model), "accuracy", site_data.mnist_sites(data, sizes, alpha, seed)
    privacy, training = Privacy("sum", site_metrics="shared"), Training(0.003, seed=seed)
    study, checks = (
        Study("honest", task=task, training=training, rounds=Rounds(watch=watch), privacy=privacy),
        SiteChecks(SiteBehavior()),
    )
    with tempfile.TemporaryDirectory() as directory, joblib.parallel_config("sequential"):
        files = [site.write(Path(directory, f"data{number}"), number) for number, site in enumerate(sites)]
        simulation = Simulation(study, files, Path(directory), site_data.TASKS)
        curve = list(simulation.run(ROUNDS, Aggregation(), checks))
    return {
        "seed": seed,
        "model": model,
        "alpha": None if model == "table" else alpha,
        "sizes": sizes,
        watch: [round(getattr(metrics, watch) or 0, 3) for metrics in curve],
        **msgspec.to_builtins(simulation.events),
        "column_warnings": checks.column_warnings(study),
        "label_warnings": checks.label_warnings(),
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--studies", type=int, default=50)
    parser.add_argument("--first-seed", type=int, default=100)
    arguments = parser.parse_args()
    runs = []
    for seed in range(arguments.first_seed, arguments.first_seed + arguments.studies):
        runs.append(run_study(arguments.data, seed))
        print(json.dumps(runs[-1]), file=sys.stderr, flush=True)
    json.dump(runs, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    main()
