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

from appliance.common.model_metadata import Metrics
from appliance.common.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.common.study import Study
from appliance.local.fraud.scenario import TASK, write_files
from appliance.local.simulation import Simulation

SITES = 5
TRAINING = Training(batch_size=600, learning_rate=0.003)
"""Large batches reduce the effect of the noise."""
WITH_NOISE = {"mnist": 0.01}
"""Learning rate overrides for DP-SGD. For the fraud dataset, a higher rate is worse at epsilon 1."""


class Kept(Simulation):
    """A simulation that records the most recently evaluated model."""

    def judge(self, model: bytes) -> Metrics:
        """Record the model and evaluate it."""
        self.last = model
        return super().judge(model)


def main() -> None:
    """Train on each dataset, without differential privacy and with each epsilon, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--epsilon", type=float, nargs="+", default=[8.0, 3.0, 1.0])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--only", choices=("mnist", "fraud"))
    arguments = parser.parse_args()
    found = []
    with tempfile.TemporaryDirectory() as folder:
        for name in ("mnist", "fraud") if arguments.only is None else (arguments.only,):
            task, sites = _sites(name, arguments.data, Path(folder, "banks"))
            for number, epsilon in enumerate((None, *arguments.epsilon)):
                cache = Path(folder, f"{name}{number}")
                found.append(_learnt(name, task, sites, epsilon, arguments.rounds, cache))
                print(found[-1], file=sys.stderr, flush=True)
    json.dump(found, sys.stdout, indent=2)
    print()


def _sites(name: str, data: Path, folder: Path) -> tuple[TaskSettings, Sequence[Data]]:
    if name == "mnist":
        return TaskSettings(data="mnist"), [Data("mnist", data, shard=site, shards=SITES) for site in range(SITES)]
    banks = write_files(folder, seed=11)
    return TASK, [Data("table", bank.path, bank.held_out, shards=5) for bank in banks]


def _learnt(
    name: str, task: TaskSettings, sites: Sequence[Data], epsilon: float | None, rounds: int, cache: Path
) -> dict[str, object]:
    began = time.monotonic()
    rate = TRAINING.learning_rate if epsilon is None else WITH_NOISE.get(name, TRAINING.learning_rate)
    training = replace(TRAINING, learning_rate=rate)

    def simulation(budget: float | None) -> Kept:
        study = Study(name, task=task, training=training, rounds=Rounds(last=rounds), privacy=Privacy(epsilon=budget))
        return Kept(study, sites, cache)

    learning = simulation(epsilon)
    for _ in learning.run(rounds, Study(name).aggregation):
        pass
    judged = simulation(None).judge(learning.last)
    facts = {"accuracy": round(judged.accuracy, 4), "loss": round(judged.loss, 4), "auroc": round(judged.auroc or 0, 4)}
    return {"data": name, "epsilon": epsilon, **facts, "seconds": round(time.monotonic() - began)}


if __name__ == "__main__":
    main()
