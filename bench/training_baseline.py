"""The baselines of bench.rounds: training without a cluster, with plain PyTorch or with p2pfl-node's loop.

A round trains each MNIST shard for one epoch from the same base model. Single-threaded worker processes take shards
from a queue. There is no encryption, aggregation or evaluation.
"""

import multiprocessing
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

TrainFn = Callable[[Shard, int], None]


def load_shard(data: Path, cache: Path, shard: int, shards: int) -> Shard:
    """Load an MNIST shard. Each shard has its own cache directory, because a cache holds only one shard."""
    return datasets.load(Data(source="mnist", path=data, shard=shard, shards=shards), cache / str(shard))


class WorkerPool:
    """Worker processes that train the shards of a round with one variant of the loop; idle between rounds."""

    def __init__(self, variant: str, data: Path, cache: Path, shards: int, processes: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._shards = shards
        self._tasks: SimpleQueue[tuple[int, int] | None] = context.SimpleQueue()
        self._results: SimpleQueue[str] = context.SimpleQueue()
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

    def stop(self) -> None:
        """Stop the workers."""
        for _ in self._workers:
            self._tasks.put(None)
        for worker in self._workers:
            worker.join()


def run_worker(
    variant: str,
    data: Path,
    cache: Path,
    shards: int,
    tasks: "SimpleQueue[tuple[int, int] | None]",
    results: "SimpleQueue[str]",
) -> None:
    """Train the shards from the queue until it yields None."""
    loaded_shards = [load_shard(data, cache, shard, shards) for shard in range(shards)]
    train = p2pfl_node_training(loaded_shards) if variant == "product" else plain_training(loaded_shards)
    results.put("ready")
    while (task := tasks.get()) is not None:
        round_number, shard = task
        train(loaded_shards[shard], round_number)
        results.put("trained")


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


def plain_training(loaded_shards: list[Shard]) -> TrainFn:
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
        optimizer = torch.optim.Adam(network.parameters(), lr=1e-3)
        images, labels = tensors[shard.number]
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(round_number))
        for start in range(0, len(labels), BATCH_SIZE):
            indices = order[start : start + BATCH_SIZE]
            optimizer.zero_grad()
            nn.functional.cross_entropy(network(images[indices]), labels[indices]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()

    return train
