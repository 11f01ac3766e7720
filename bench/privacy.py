"""The privacy-utility trade-off of DP-SGD: the quality of five sites' global model at each epsilon, as JSON.

    python -m bench.privacy DATA [--epsilon 8 3 1] [--rounds 10] [--only mnist|fraud]

DATA is a directory that contains MNIST/raw; each site has 12,000 of its images. The fraud dataset is synthetic: 20,000
payments for each of five banks, as in ``p2pfl-node demo --story fraud``. The benchmark uses p2pfl-node's tasks, noise
and privacy ledger, but no nodes. The final model is evaluated without noise on all validation samples, even where real
sites would disclose less.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from appliance.local.demo.fraud.scenario import TASK, write_datasets
from appliance.local.simulation.simulation import Simulation
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study

SITES = 5
TRAINING = Training(batch_size=600, learning_rate=0.003)
"""Large batches reduce the effect of the noise."""
DP_LEARNING_RATES = {"mnist": 0.01}
"""Learning rate overrides for DP-SGD. For the fraud dataset, a higher rate is worse at epsilon 1."""


def main() -> None:
    """Train on each dataset, without differential privacy and with each epsilon, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--epsilon", type=float, nargs="+", default=[8.0, 3.0, 1.0])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--only", choices=("mnist", "fraud"))
    arguments = parser.parse_args()
    results = []
    with tempfile.TemporaryDirectory() as directory:
        for name in ("mnist", "fraud") if arguments.only is None else (arguments.only,):
            task, sites = _task_and_sites(name, arguments.data, Path(directory, "banks"))
            for index, epsilon in enumerate((None, *arguments.epsilon)):
                cache = Path(directory, f"{name}{index}")
                results.append(_train_and_evaluate(name, task, sites, epsilon, arguments.rounds, cache))
                print(results[-1], file=sys.stderr, flush=True)
    json.dump(results, sys.stdout, indent=2)
    print()


def _task_and_sites(name: str, data: Path, directory: Path) -> tuple[TaskSettings, Sequence[Data]]:
    if name == "mnist":
        return TaskSettings(data="mnist"), [Data("mnist", data, shard=site, shards=SITES) for site in range(SITES)]
    banks = write_datasets(directory, seed=11)
    return TASK, [Data("table", bank.path, bank.held_out, shards=5) for bank in banks]


def _train_and_evaluate(
    name: str, task: TaskSettings, sites: Sequence[Data], epsilon: float | None, rounds: int, cache: Path
) -> dict[str, object]:
    start = time.monotonic()
    rate = TRAINING.learning_rate if epsilon is None else DP_LEARNING_RATES.get(name, TRAINING.learning_rate)
    training = replace(TRAINING, learning_rate=rate)

    def simulation(budget: float | None) -> Simulation:
        study = Study(name, task=task, training=training, rounds=Rounds(last=rounds), privacy=Privacy(epsilon=budget))
        return Simulation(study, sites, cache)

    run = simulation(epsilon)
    for _ in run.run(rounds, Study(name).aggregation):
        pass
    metrics = simulation(None).evaluate(run.last_model)
    scores = {
        "accuracy": round(metrics.accuracy, 4),
        "loss": round(metrics.loss, 4),
        "auroc": round(metrics.auroc or 0, 4),
    }
    return {"data": name, "epsilon": epsilon, **scores, "seconds": round(time.monotonic() - start)}


if __name__ == "__main__":
    main()
