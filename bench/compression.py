"""Accuracy and update size on MNIST for each update compression method.

    python -m bench.compression DATA [--rounds 10] [--out FILE]

DATA is a directory that torchvision.datasets.MNIST(DATA, download=False) can read. In each round, five participants
train from the global model on shards of 12,000 images (one epoch, batch size 64, Adam 1e-3). The benchmark uses
p2pfl-node's trainer, codec and FedAvg, with per-participant error feedback. Networking and consensus are omitted
because they don't affect accuracy, which is measured on all 10,000 test images. Runs are seeded: accuracies are
reproducible.

Prints a Markdown table to stdout and writes JSON to FILE.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from threading import Event
from typing import get_args

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays, parse, serialize
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.federation.sealed.compression import encode, parse_encoded
from appliance.protocol.model_metadata import Encoding
from appliance.protocol.settings import Data, Training
from appliance.trainer import datasets
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.trainer import Trainer
from bench.evaluation import evaluate_model

PARTICIPANTS = 5


@dataclass
class Result:
    """The results for one encoding.

    Attributes:
        accuracies: the accuracy of the initial model, then of the global model after each round.
        update_bytes: the size of the largest encoded update.
        encode_s, decode_s: the time taken for each update; decoding includes adding it to the mean.
    """

    accuracies: list[float] = field(default_factory=list)
    update_bytes: int = 0
    encode_s: list[float] = field(default_factory=list)
    decode_s: list[float] = field(default_factory=list)


def main() -> None:
    """Train with each encoding, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()
    trainers = load_trainers(arguments.data)
    results = {encoding: run(trainers, encoding, arguments.rounds) for encoding in get_args(Encoding)}
    print("| encoding | accuracy, % | update, bytes | encode, ms | decode and add, ms |\n|---|---|---|---|---|")
    for encoding, result in results.items():
        times = " | ".join(
            f"{1000 * statistics.median(durations):.1f}" for durations in (result.encode_s, result.decode_s)
        )
        print(f"| {encoding} | {100 * result.accuracies[-1]:.2f} | {result.update_bytes:,} | {times} |")
    if arguments.out is not None:
        report = {encoding: asdict(result) for encoding, result in results.items()}
        arguments.out.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


def load_trainers(data: Path) -> list[Trainer]:
    """Return one trainer per participant."""
    with tempfile.TemporaryDirectory() as cache:
        shards = [
            datasets.load(Data(source="mnist", path=data, shard=index, shards=PARTICIPANTS), Path(cache))
            for index in range(PARTICIPANTS)
        ]
    return [Trainer(Training(), AnnTask(shard)) for shard in shards]


def run(trainers: list[Trainer], encoding: Encoding, rounds: int) -> Result:
    """Run FedAvg for ``rounds`` rounds with one encoding."""
    result = Result()
    first_trainer = trainers[0]
    layout = first_trainer.layout
    residuals: list[Arrays | None] = [None] * len(trainers)
    model = first_trainer.initial_model()
    result.accuracies.append(evaluate_model(trainers, model).accuracy)
    for round_ in range(1, rounds + 1):
        base, mean = parse(model, layout), FedAvg(layout)
        for index, trainer in enumerate(trainers):
            trained = trainer.train(model, round=round_, stop=Event())
            assert trained is not None
            start = time.perf_counter()
            content, residuals[index] = encode(parse(trained.weights, layout), base, layout, encoding, residuals[index])
            result.encode_s.append(time.perf_counter() - start)
            start = time.perf_counter()
            mean.add(parse_encoded(content, layout, encoding).decode(flatten_arrays(base)), trained.samples)
            result.decode_s.append(time.perf_counter() - start)
            result.update_bytes = max(result.update_bytes, len(content))
        model = serialize(mean.result(), layout)
        result.accuracies.append(evaluate_model(trainers, model).accuracy)
        print(f"{encoding}, round {round_}: {result.accuracies[-1]:.2%}", file=sys.stderr)
    return result


if __name__ == "__main__":
    main()
