"""The task shared by the other frameworks: the paper's network, an MNIST shard, and a standard training loop."""

import json
import os
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

Weights = list[NDArray[np.float32]]

BATCH_SIZE = 64
LEARNING_RATE = 1e-3
SHARDS = 5


class Task:
    """One shard and the network that trains on it. Limits PyTorch to one thread.

    Args:
        shard: the zero-based shard index; None for a process that only evaluates.
        evaluates: whether to load the test set.
    """

    def __init__(self, shard: int | None, *, evaluates: bool) -> None:
        torch.set_num_threads(1)
        directory = Path(os.environ["P2PFL_BENCH_SHARDS"])
        self._shard = shard
        self._examples = _load(directory / f"{shard}.npz") if shard is not None else None
        self._test_set = _load(directory / "held-out.npz") if evaluates else None
        torch.manual_seed(0)
        self._network = _network()

    @property
    def samples(self) -> int:
        """The number of images in the shard."""
        return 0 if self._examples is None else len(self._examples[1])

    def weights(self) -> Weights:
        """Return the network's weights. The initial weights are the same in every process."""
        return [tensor.numpy().copy() for tensor in self._network.state_dict().values()]

    def train(self, base: Weights, round_: int) -> Weights:
        """Train for one epoch from a base model, with a fresh optimizer; return the weights."""
        if self._examples is None:
            raise RuntimeError("there is no shard to train on")
        images, labels = self._examples
        self._load_weights(base)
        optimizer = torch.optim.Adam(self._network.parameters(), lr=LEARNING_RATE)
        seed = round_ * SHARDS + (self._shard or 0)
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
        for start in range(0, len(order), BATCH_SIZE):
            indices = order[start : start + BATCH_SIZE]
            optimizer.zero_grad()
            loss = functional.cross_entropy(self._network(images[indices]), labels[indices])
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        return self.weights()

    def accuracy(self, model: Weights) -> float:
        """Return a model's accuracy on the test set, from 0 to 1."""
        if self._test_set is None:
            raise RuntimeError("the test set is not loaded")
        images, labels = self._test_set
        self._load_weights(model)
        with torch.inference_mode():
            correct = sum(
                int((self._network(images[start : start + 500]).argmax(1) == labels[start : start + 500]).sum())
                for start in range(0, len(labels), 500)
            )
        return correct / len(labels)

    def _load_weights(self, weights: Weights) -> None:
        names = self._network.state_dict().keys()
        tensors = (torch.from_numpy(np.array(array)) for array in weights)
        self._network.load_state_dict(dict(zip(names, tensors, strict=True)))


def mean(updates: Sequence[Weights]) -> Weights:
    """Return the unweighted mean of updates, which is FedAvg for shards of equal size."""
    return [np.mean(arrays, axis=0, dtype=np.float32) for arrays in zip(*updates, strict=True)]


def report_model(round_: int, at: float, accuracy: float | None) -> None:
    """Report a global model to the benchmark, as one line in a single write."""
    line = json.dumps({"round": round_, "at": at, "accuracy": accuracy}) + "\n"
    with Path(os.environ["P2PFL_BENCH_MODELS"]).open("a") as file:
        file.write(line)


def now() -> float:
    """Return the machine's monotonic clock, which all processes share."""
    return time.monotonic()


def _network() -> nn.Module:
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 2096), nn.ReLU(), nn.Linear(2096, 10)
    )


def _load(path: Path) -> tuple[Tensor, Tensor]:
    with np.load(path) as arrays:
        return torch.from_numpy(arrays["images"]).float() / 255, torch.from_numpy(arrays["labels"]).long()
