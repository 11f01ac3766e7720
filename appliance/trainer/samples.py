"""The rows that a task trains on or is judged by: in memory, or read when they are needed."""

import hashlib
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

Batch = tuple[Tensor, Tensor]
"""Features, as ``Task.inputs`` takes them, and targets, as ``Task.loss`` does."""


def split(places: Tensor, size: int) -> list[Tensor]:
    """Return places in parts of at most this size, in their order."""
    return [places[start : start + size] for start in range(0, len(places), size)]


class Rows(Protocol):
    """Rows by their places, from 0."""

    def __len__(self) -> int: ...

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """Yield the rows at these places, one batch for each tensor of them.

        ``seed``: for random numbers that are drawn while the first batch is read; each further batch has the next seed.
        """

    def digest(self) -> bytes:
        """Return a digest of the rows: a training can't be resumed with other rows than it began with."""


@dataclass(frozen=True, slots=True)
class Samples:
    """Rows in memory.

    Attributes:
        features: [rows, ...] of any dtype; ``Task.inputs`` turns a batch of them into the network's inputs.
        targets: [rows, ...], as ``Task.loss`` takes a batch of them.
    """

    features: Tensor
    targets: Tensor

    def __post_init__(self) -> None:
        if not 0 < len(self.features) == len(self.targets):
            raise ValueError(f"{len(self.features)} features and {len(self.targets)} targets")

    def __len__(self) -> int:
        return len(self.targets)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:  # noqa: ARG002 - nothing is drawn
        """As ``Rows.batches``."""
        for chosen in places:
            yield self.features.index_select(0, chosen), self.targets.index_select(0, chosen)

    def digest(self) -> bytes:
        """As ``Rows.digest``."""
        content = hashlib.sha256()
        for tensor in (self.features, self.targets):
            # As integers of the same size, because NumPy has neither bfloat16 nor the 8-bit floats.
            bits = tensor.detach().view({1: torch.uint8, 2: torch.int16}.get(tensor.itemsize, tensor.dtype))
            content.update(np.ascontiguousarray(bits.numpy()).data)
        return content.digest()


class Stored:
    """Rows of any map-style dataset, read when they are needed: for data that is augmented, or larger than memory.

    Augmentation may use the random generators of PyTorch, NumPy and Python: a training that is repeated, or resumed
    after a break, draws the same numbers.

    Args:
        dataset: has a length, and ``dataset[place]`` is (features, target).
        workers: processes that read ahead; 0: the rows are read by the process that trains.
    """

    def __init__(self, dataset: Any, workers: int = 0) -> None:
        if not len(dataset):
            raise ValueError("the dataset has no rows")
        self._dataset = dataset
        self._workers = workers

    def __len__(self) -> int:
        return len(self._dataset)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """As ``Rows.batches``."""
        from torch.utils.data import DataLoader  # noqa: PLC0415 - few tasks need it

        # To the loader, a whole batch is one sample: so the process that reads a batch gets its seed, too.
        batches: Any = _Batches(self._dataset)
        order = [(number, chosen.tolist()) for number, chosen in enumerate(places, start=seed)]
        for features, targets in DataLoader(batches, sampler=order, batch_size=None, num_workers=self._workers):
            yield features, torch.as_tensor(targets)

    def digest(self) -> bytes:
        """As ``Rows.digest``, but only of the dataset's class and length: to read all rows may take hours."""
        return hashlib.sha256(f"{type(self._dataset).__qualname__} {len(self)}".encode()).digest()


class _Batches:
    """The batches of a dataset, by their seed and their places."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getitem__(self, wanted: tuple[int, list[int]]) -> Any:
        from torch.utils.data import default_collate  # noqa: PLC0415 - few tasks need it

        seed, places = wanted
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed % 2**32)
        random.seed(seed)
        return default_collate([self._dataset[place] for place in places])
