"""The privacy-utility trade-off of DP-SGD: the quality of five sites' global model at each epsilon, as JSON.

    python -m bench.privacy DATA [--epsilon 8 3 1] [--rounds 10]

DATA is a directory that contains MNIST/raw; each site has 12,000 of its images. The benchmark uses p2pfl-node's task,
noise and privacy ledger, but no nodes. The final model is evaluated without noise on all validation samples, even where
real sites would disclose less.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation

SITES = 5
TRAINING = Training(batch_size=600, learning_rate=0.003)
"""Large batches reduce the effect of the noise."""
DP_TRAINING = replace(TRAINING, learning_rate=0.01)


def main() -> None:
    """Train without differential privacy and with each epsilon, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--epsilon", type=float, nargs="+", default=[8.0, 3.0, 1.0])
    parser.add_argument("--rounds", type=int, default=10)
    arguments = parser.parse_args()

    sites = [Data("mnist", arguments.data, shard=site, shards=SITES) for site in range(SITES)]
    results = {}
    for epsilon in (None, *arguments.epsilon):
        case = "none" if epsilon is None else f"{epsilon:g}"
        with tempfile.TemporaryDirectory() as cache:
            results[case] = {"accuracy": measure_accuracy(sites, epsilon, arguments.rounds, Path(cache))}
        print(case, results[case], file=sys.stderr, flush=True)
    print(json.dumps(results, indent=2))


def measure_accuracy(sites: Sequence[Data], epsilon: float | None, rounds: int, cache: Path) -> float:
    """Train a model, and return its accuracy in percent."""
    training = TRAINING if epsilon is None else DP_TRAINING
    study = Study("mnist", task=TaskSettings(data="mnist"), training=training, rounds=Rounds(last=rounds))

    run = Simulation(replace(study, privacy=Privacy("sealed", epsilon=epsilon)), sites, cache)
    for _ in run.run(rounds, study.aggregation):
        pass

    metrics = Simulation(study, sites, cache).evaluate(run.last_model)
    return 100 * metrics.accuracy


if __name__ == "__main__":
    main()
