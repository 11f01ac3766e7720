"""Convergence of each aggregation strategy on non-IID shards with strong label skew, without attackers.

    python -m bench.strategies [--data DATA] [--alpha 0.1] [--rounds 10] [--images 2000] [--seeds 3] [--out FILE]
                               [STRATEGY[,KEY=VALUE...] ...]

In each round, five participants train from the global model with p2pfl-node's trainer (one epoch, batch size 64, Adam
1e-3). They use the embedded digits, or MNIST if DATA is a directory that torchvision.datasets.MNIST(DATA,
download=False) can read. Updates pass through the aggregator's validation and then into p2pfl-node's strategies; server
optimizer state is carried between rounds in the serialized model. Networking, encryption and consensus are omitted.
Accuracy is measured on the whole test set. The seed fixes the data split and the training order, so runs are
reproducible. KEY is a key of ``[aggregation]``, as in ``fedavgm,momentum=0.7``, or ``proximal`` (FedProx's mu). With
``coarse=1``, updates are weighted by rounded sample counts, as in secure aggregation.

Prints a Markdown table of the medians over the seeds to stdout, and writes all accuracies to FILE as JSON.
"""

import argparse
import json
import statistics
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import get_args

import joblib
import msgspec
import numpy as np

from appliance.aggregation.count_rounding import round_down_count
from appliance.protocol.settings import Aggregation, Data, StrategyName, Training
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Shard
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.trainer import Trainer
from bench.attacks import PARTICIPANTS, aggregate, train
from bench.evaluation import evaluate_model

Curves = Mapping[str, Sequence[Sequence[float]]]
"""Accuracy of the initial model and after each round, by strategy and seed."""


def main() -> None:
    """Run every strategy, print a table, and write the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("strategies", nargs="*", default=get_args(StrategyName), metavar="STRATEGY")
    parser.add_argument("--data", type=Path, help="the MNIST directory (default: the embedded digits)")
    parser.add_argument("--alpha", type=float, default=0.1)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--images", type=int, help="maximum number of samples per participant")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()
    tasks = [load_tasks(arguments.data, arguments.alpha, arguments.images, seed) for seed in range(arguments.seeds)]
    settings = {text: parse_strategy(text) for text in arguments.strategies}
    parallel = joblib.Parallel(n_jobs=-1, max_nbytes=None, verbose=10)
    results = parallel(joblib.delayed(run_seeds)(tasks, *config, arguments.rounds) for config in settings.values())
    curves = dict(zip(settings, results, strict=True))
    print(as_markdown(curves))
    if arguments.out is not None:
        arguments.out.write_text(json.dumps({"accuracy_by_round": curves}, indent=2) + "\n", encoding="utf-8")


def parse_strategy(text: str) -> tuple[Aggregation, float, bool]:
    """Parse ``NAME[,KEY=VALUE...]`` into the aggregation settings, ``proximal`` and ``coarse``.

    Raises ValidationError for values that are invalid in a study file.
    """
    name, *pairs = text.split(",")
    options = {key: float(value) for key, _, value in (pair.partition("=") for pair in pairs)}
    proximal, is_coarse = options.pop("proximal", 0.0), bool(options.pop("coarse", 0))
    settings = msgspec.convert({"strategy": name, **options}, Aggregation)
    if settings.unused_keys:
        raise msgspec.ValidationError(f"{', '.join(settings.unused_keys)}: no effect on {name}")
    return settings, proximal, is_coarse


def load_tasks(directory: Path | None, alpha: float, images: int | None, seed: int) -> list[AnnTask]:
    """Return the participants' tasks, with label skew ``alpha`` and at most ``images`` samples each (None: all)."""
    data = Data("digits" if directory is None else "mnist", directory, shards=PARTICIPANTS, alpha=alpha, seed=seed)
    with tempfile.TemporaryDirectory() as cache:
        shards = [
            datasets.load(msgspec.structs.replace(data, shard=index), Path(cache)) for index in range(PARTICIPANTS)
        ]
    return [
        AnnTask(Shard(shard.number, shard.training.take(np.arange(len(shard.training))[:images]), shard.held_out))
        for shard in shards
    ]


def run_seeds(
    tasks: Sequence[Sequence[AnnTask]], settings: Aggregation, proximal: float, is_coarse: bool, rounds: int
) -> list[list[float]]:
    """Run one strategy with every seed; return the accuracies of each run."""
    weight_fn = round_down_count if is_coarse else int
    return [
        run(seed_tasks, Training(seed=seed, proximal=proximal), settings, rounds, weight_fn)
        for seed, seed_tasks in enumerate(tasks)
    ]


def run(
    tasks: Sequence[AnnTask],
    training: Training,
    settings: Aggregation,
    rounds: int,
    weight_fn: Callable[[int], int] = int,
) -> list[float]:
    """Return the accuracies of the initial model and after each round."""
    trainers = [Trainer(training, task) for task in tasks]
    model = trainers[0].initial_model()
    accuracies = [evaluate_model(trainers, model).accuracy]
    for round_ in range(1, rounds + 1):
        trained = [train(trainer, model, round_) for trainer in trainers]
        updates = [replace(update, samples=weight_fn(update.samples)) for update in trained]
        model = aggregate(trainers[0], settings, model, updates)
        accuracies.append(evaluate_model(trainers, model).accuracy)
    return accuracies


def as_markdown(curves: Curves) -> str:
    """Return a Markdown table of the median accuracy in percent, after half of the rounds and after the last."""
    rounds = len(next(iter(curves.values()))[0]) - 1
    shown_rounds = sorted({max(1, rounds // 2), rounds})
    lines = [["strategy", *(f"round {round_}" for round_ in shown_rounds)], ["---"] * (len(shown_rounds) + 1)]
    for name, runs in curves.items():
        lines.append(
            [name, *(f"{100 * statistics.median(run[round_] for run in runs):.2f}" for round_ in shown_rounds)]
        )
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


if __name__ == "__main__":
    main()
