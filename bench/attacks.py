"""Global model accuracy on MNIST under poisoning attacks, with FedAvg and each Byzantine-robust strategy.

    python -m bench.attacks DATA [--rounds 5] [--images 6000] [--alpha 0.5] [--out FILE]

DATA is a directory that torchvision.datasets.MNIST(DATA, download=False) can read. In each round, five participants
train from the global model with p2pfl-node's trainer, on at most IMAGES samples of their shard (one epoch, batch size
64, Adam 1e-3). One of them is Byzantine and attacks in every round; it knows the base model, but not the other updates.
Each update passes through the aggregator's validation and then into p2pfl-node's aggregation strategies. Networking,
encryption and consensus are omitted because they don't affect the result. Accuracy is measured on all 10,000 test
images after the last round. Runs are seeded and reproducible. With ALPHA, the shards are non-IID: labels follow a
Dirichlet distribution with that concentration, so most participants lack some digits.
"""

import argparse
import json
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import get_args

import joblib
import numpy as np

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Array, Arrays, parse, parse_model, serialize, serialize_arrays
from appliance.aggregation.strategies.factory import create_strategy
from appliance.aggregation.update_validation import check_samples, parse_update
from appliance.protocol.model_metadata import MAX_SAMPLES
from appliance.protocol.settings import Aggregation, Data, StrategyName, Training
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.trainer import Trainer
from bench.evaluation import evaluate_model

PARTICIPANTS = 5
STRATEGIES = [Aggregation(name) for name in get_args(StrategyName) if name not in SERVER_OPTIMIZERS]


@dataclass(frozen=True)
class Participant:
    """A participant's two trainers: one with correct labels, one with the same images and flipped labels."""

    honest: Trainer
    flipped: Trainer


@dataclass(frozen=True)
class Update:
    """A submitted update: the serialized weights and the self-reported number of training samples."""

    weights: bytes
    samples: int


Attack = Callable[[Participant, bytes, int], Update]
"""Builds the attacker's update from the base model and the round number."""


def train(trainer: Trainer, base: bytes, round_: int) -> Update:
    """Return an honest update."""
    trained = trainer.train(base, round=round_, stop=Event())
    assert trained is not None
    return Update(trained.weights, trained.samples)


def scale_update(participant: Participant, base: bytes, round_: int, factor: float) -> Update:
    """Return the base model plus ``factor`` times the honest update's delta."""
    honest, layout = train(participant.honest, base, round_), participant.honest.layout
    start, end = parse(base, layout), parse(honest.weights, layout)
    arrays = {name: np.asarray(start[name] + np.float32(factor) * (end[name] - start[name])) for name in start}
    return Update(serialize(arrays, layout), honest.samples)


def random_weights(participant: Participant, _base: bytes, round_: int) -> Update:
    """Return weights drawn from a standard normal distribution, unlike those of any trained network."""
    rng, layout = np.random.default_rng(round_), participant.honest.layout

    def sample(shape: tuple[int, ...]) -> Array:
        return rng.standard_normal(shape, dtype=np.float32)

    return Update(
        serialize({tensor.name: sample(tensor.shape) for tensor in layout}, layout), participant.honest.samples
    )


def flip_labels(participant: Participant, base: bytes, round_: int) -> Update:
    """Return an update trained on flipped labels: 9 - d instead of d."""
    return train(participant.flipped, base, round_)


ATTACKS: dict[str, Attack] = {
    "none": lambda member, base, round_: train(member.honest, base, round_),
    "sign flipped, times 10": lambda member, base, round_: scale_update(member, base, round_, -10.0),
    "scaled, times 100": lambda member, base, round_: scale_update(member, base, round_, 100.0),
    "random noise": random_weights,
    "labels flipped": flip_labels,
    "labels flipped, 10^12 samples": lambda *args: Update(flip_labels(*args).weights, MAX_SAMPLES),
}

AccuracyTable = dict[str, dict[str, list[float]]]
"""Accuracy of the initial model and after each round, by attack and strategy."""


def main() -> None:
    """Run every attack against every strategy, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--images", type=int, default=6000)
    parser.add_argument("--alpha", type=float)
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()
    participants = load_participants(arguments.data, arguments.images, arguments.alpha)
    parallel = joblib.Parallel(n_jobs=-1, max_nbytes=None, verbose=10)
    rows = parallel(
        joblib.delayed(run_strategies)(participants, attack, arguments.rounds) for attack in ATTACKS.values()
    )
    accuracies: AccuracyTable = dict(zip(ATTACKS, rows, strict=True))
    print(as_markdown(accuracies))
    if arguments.out is not None:
        report = {
            "images_of_each_member": [participant.honest.samples for participant in participants],
            "accuracy_by_round": accuracies,
        }
        arguments.out.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


def load_participants(data: Path, images: int, alpha: float | None) -> list[Participant]:
    """Load all participants, with Dirichlet label skew unless ``alpha`` is None."""
    with tempfile.TemporaryDirectory() as cache:
        return [
            load_participant(
                Data(source="mnist", path=data, shard=index, shards=PARTICIPANTS, alpha=alpha), images, Path(cache)
            )
            for index in range(PARTICIPANTS)
        ]


def load_participant(data: Data, images: int, cache: Path) -> Participant:
    """Load a participant with the first ``images`` samples of its shard. MNIST is already in random order."""
    shard = datasets.load(data, cache)
    training = shard.training.take(np.arange(min(images, len(shard.training))))
    flipped = Examples(training.images, 9 - training.labels)
    return Participant(
        Trainer(Training(), AnnTask(Shard(shard.number, training, shard.held_out))),
        Trainer(Training(), AnnTask(Shard(shard.number, flipped, shard.held_out))),
    )


def run_strategies(participants: list[Participant], attack: Attack, rounds: int) -> dict[str, list[float]]:
    """Run one attack against every strategy; return the accuracies by strategy."""
    return {config.strategy: run(participants, attack, config, rounds) for config in STRATEGIES}


def run(participants: list[Participant], attack: Attack, settings: Aggregation, rounds: int) -> list[float]:
    """Return the accuracy of the initial model and after each round. The last participant is the attacker."""
    honest = [participant.honest for participant in participants]
    trainer = honest[0]
    model = trainer.initial_model()
    accuracies = [evaluate_model(honest, model).accuracy]
    for round_ in range(1, rounds + 1):
        updates = [train(participant.honest, model, round_) for participant in participants[:-1]]
        updates.append(attack(participants[-1], model, round_))
        model = aggregate(trainer, settings, model, updates)
        accuracies.append(evaluate_model(honest, model).accuracy)
    return accuracies


def aggregate(trainer: Trainer, settings: Aggregation, base: bytes, updates: list[Update]) -> bytes:
    """Validate a round's plaintext updates and aggregate them into a new model, as the aggregator does."""

    def base_arrays() -> Arrays:
        return parse_model(base, trainer.layout)

    strategy = create_strategy(settings, trainer.layout, base_arrays)
    for update in updates:
        check_samples(update.samples, settings.most_samples)
        strategy.add(flatten_arrays(parse_update(update.weights, trainer.layout)), update.samples)
    return serialize_arrays(strategy.result())


def as_markdown(accuracies: AccuracyTable) -> str:
    """Return the accuracies after the last round, in percent, as a Markdown table."""
    lines = [
        ["attack (1 of 5 participants)", *(config.strategy for config in STRATEGIES)],
        ["---"] * (len(STRATEGIES) + 1),
    ]
    for name, row in accuracies.items():
        lines.append([name, *(f"{100 * values[-1]:.2f}" for values in row.values())])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


if __name__ == "__main__":
    main()
