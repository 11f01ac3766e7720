"""Compares p2pfl-node's training loop with plain PyTorch on MNIST shards, on the same cores.

    python -m bench.training_baseline DATA [--shards 5] [--rounds 7] [--processes 2]

DATA is a directory that torchvision.datasets.MNIST(DATA, download=False) can read. A round trains each shard (12,000
images with five shards) for one epoch from the same base model, with batch size 64. Single-threaded worker processes
take shards from a queue. There is no encryption, aggregation or evaluation. The variants are interleaved, so that
background load affects them equally. Prints the medians to stdout as JSON.
"""

import argparse
import json
import multiprocessing
import resource
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from multiprocessing.queues import SimpleQueue
from pathlib import Path

import numpy as np
import torch
from torch import nn

from appliance.protocol.settings import Data, Training
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Shard
from appliance.trainer.image_tasks import Ann, AnnTask
from appliance.trainer.trainer import Trainer

BATCH_SIZE = 64
VARIANTS = ("plain", "plain-fused", "product")

TrainFn = Callable[[Shard, int], None]
Result = tuple[str, float]


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--shards", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as cache:
        seconds, memory = measure(arguments.data, Path(cache), arguments.shards, arguments.rounds, arguments.processes)
    json.dump(
        {
            "shards": arguments.shards,
            "processes": arguments.processes,
            "rounds": arguments.rounds,
            "seconds_per_round": {name: round(statistics.median(times), 3) for name, times in seconds.items()},
            "fastest_round": {name: round(min(times), 3) for name, times in seconds.items()},
            "peak_memory_mb_summed": memory,
        },
        sys.stdout,
        indent=2,
    )
    print()


def measure(
    data: Path, cache: Path, shards: int, rounds: int, processes: int
) -> tuple[dict[str, list[float]], dict[str, int]]:
    """Return each variant's round times, and its peak memory in MB summed over its processes."""
    for shard in range(shards):  # fill the cache first, so that workers don't race to write the same file
        load_shard(data, cache, shard, shards)
    pools = {variant: WorkerPool(variant, data, cache, shards, processes) for variant in VARIANTS}
    seconds: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
    for round_number in range(rounds + 1):
        for variant, pool in pools.items():
            elapsed = pool.train_round(round_number)
            if round_number:  # round 0 is a warm-up
                seconds[variant].append(elapsed)
    return seconds, {variant: round(pool.stop()) for variant, pool in pools.items()}


def load_shard(data: Path, cache: Path, shard: int, shards: int) -> Shard:
    """Load an MNIST shard. Each shard has its own cache directory, because a cache holds only one shard."""
    return datasets.load(Data(source="mnist", path=data, shard=shard, shards=shards), cache / str(shard))


class WorkerPool:
    """Worker processes that train the shards of a round with one variant of the loop; idle between rounds."""

    def __init__(self, variant: str, data: Path, cache: Path, shards: int, processes: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._shards = shards
        self._tasks: SimpleQueue[tuple[int, int] | None] = context.SimpleQueue()
        self._results: SimpleQueue[Result] = context.SimpleQueue()
        self._workers = [
            context.Process(
                target=run_worker, args=(variant, data, cache, shards, self._tasks, self._results), daemon=True
            )
            for _ in range(processes)
        ]
        for worker in self._workers:
            worker.start()
        for _ in self._workers:
            self._results.get()

    def train_round(self, round_number: int) -> float:
        """Train every shard once; return the elapsed seconds."""
        start = time.perf_counter()
        for shard in range(self._shards):
            self._tasks.put((round_number, shard))
        for _ in range(self._shards):
            self._results.get()
        return time.perf_counter() - start

    def stop(self) -> float:
        """Stop the workers and return their peak memory in MB, summed."""
        for _ in self._workers:
            self._tasks.put(None)
        peak = sum(self._results.get()[1] for _ in self._workers)
        for worker in self._workers:
            worker.join()
        return peak


def run_worker(
    variant: str,
    data: Path,
    cache: Path,
    shards: int,
    tasks: "SimpleQueue[tuple[int, int] | None]",
    results: "SimpleQueue[Result]",
) -> None:
    """Train the shards from the queue until it yields None."""
    loaded_shards = [load_shard(data, cache, shard, shards) for shard in range(shards)]
    train = (
        p2pfl_node_training(loaded_shards)
        if variant == "product"
        else plain_training(loaded_shards, fused=variant == "plain-fused")
    )
    results.put(("ready", 0.0))
    while (task := tasks.get()) is not None:
        round_number, shard = task
        train(loaded_shards[shard], round_number)
        results.put(("trained", 0.0))
    results.put(("peak", resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024))


def p2pfl_node_training(loaded_shards: list[Shard]) -> TrainFn:
    """Return p2pfl-node's training loop, with weights as safetensors bytes. Its validation set has one sample."""
    settings, first_sample = Training(batch_size=BATCH_SIZE), np.arange(1)
    trainers = {
        shard.number: Trainer(settings, AnnTask(Shard(shard.number, shard.training, shard.held_out.take(first_sample))))
        for shard in loaded_shards
    }
    base, never_stop = trainers[0].initial_model(), threading.Event()

    def train(shard: Shard, round_number: int) -> None:
        trainers[shard.number].train(base, round=round_number, stop=never_stop)

    return train


def plain_training(loaded_shards: list[Shard], *, fused: bool) -> TrainFn:
    """Return a standard training loop: torch.optim.Adam, float32 images in memory, reshuffled each round."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    base = Ann().state_dict()
    tensors = {
        shard.number: (
            torch.from_numpy(shard.training.images).float() / 255,
            torch.from_numpy(shard.training.labels).long(),
        )
        for shard in loaded_shards
    }

    def train(shard: Shard, round_number: int) -> None:
        network = Ann()
        network.load_state_dict(base)
        optimizer = torch.optim.Adam(network.parameters(), lr=1e-3, fused=fused)
        images, labels = tensors[shard.number]
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(round_number))
        for start in range(0, len(labels), BATCH_SIZE):
            indices = order[start : start + BATCH_SIZE]
            optimizer.zero_grad()
            nn.functional.cross_entropy(network(images[indices]), labels[indices]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()

    return train


if __name__ == "__main__":
    main()
