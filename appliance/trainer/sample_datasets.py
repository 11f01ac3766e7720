"""Datasets for training and evaluation, either held in memory or loaded lazily."""

import hashlib
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

Batch = tuple[Tensor, Tensor]
"""Features for ``Task.inputs`` and targets for ``Task.loss``."""


def split_indices(indices: Tensor, size: int) -> list[Tensor]:
    """Split indices into consecutive batches of at most ``size``."""
    return [indices[start : start + size] for start in range(0, len(indices), size)]


class Rows(Protocol):
    """A dataset that is read in batches by zero-based index."""

    def __len__(self) -> int: ...

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """Yield one batch for each tensor of indices in ``places``.

        ``seed`` seeds any randomness in loading the first batch, and is incremented for each further batch.
        """

    def digest(self) -> bytes:
        """Return a digest of the data, which prevents resuming a training run on different data."""


@dataclass(frozen=True, slots=True)
class Samples:
    """An in-memory dataset.

    Attributes:
        features: [samples, ...] of any dtype; ``Task.inputs`` converts a batch of them to network inputs.
        targets: [samples, ...], in the form that ``Task.loss`` expects.
    """

    features: Tensor
    targets: Tensor

    def __post_init__(self) -> None:
        if not 0 < len(self.features) == len(self.targets):
            raise ValueError(f"{len(self.features)} features and {len(self.targets)} targets")

    def __len__(self) -> int:
        return len(self.targets)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:  # noqa: ARG002 - no randomness
        """See ``Rows.batches``."""
        for indices in places:
            yield self.features.index_select(0, indices), self.targets.index_select(0, indices)

    def digest(self) -> bytes:
        """Return the SHA-256 of the features and targets."""
        hasher = hashlib.sha256()
        for tensor in (self.features, self.targets):
            # As integers of the same size, because NumPy has neither bfloat16 nor the 8-bit floats.
            bits = tensor.detach().view({1: torch.uint8, 2: torch.int16}.get(tensor.itemsize, tensor.dtype))
            hasher.update(np.ascontiguousarray(bits.numpy()).data)
        return hasher.digest()


class Stored:
    """Wraps a map-style dataset and loads it lazily, for data that is augmented or does not fit in memory.

    Augmentation may use the global random generators of PyTorch, NumPy and Python. They are seeded per batch, so a
    repeated or resumed run draws the same numbers.

    Args:
        dataset: supports ``len``, and ``dataset[index]`` returns (features, target).
        workers: the number of prefetching processes; 0 loads in the training process.
    """

    def __init__(self, dataset: Any, workers: int = 0) -> None:
        if not len(dataset):
            raise ValueError("the dataset is empty")
        self._dataset = dataset
        self._workers = workers

    def __len__(self) -> int:
        return len(self._dataset)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``."""
        from torch.utils.data import DataLoader  # noqa: PLC0415 - few tasks need it

        # The loader treats a whole batch as one item, so the worker that loads a batch also receives its seed.
        batches: Any = _SeededBatches(self._dataset)
        sampler = [(batch_seed, indices.tolist()) for batch_seed, indices in enumerate(places, start=seed)]
        for features, targets in DataLoader(batches, sampler=sampler, batch_size=None, num_workers=self._workers):
            yield features, torch.as_tensor(targets)

    def digest(self) -> bytes:
        """Return a digest of the dataset's class name and length only, since reading all samples may take hours."""
        return hashlib.sha256(f"{type(self._dataset).__qualname__} {len(self)}".encode()).digest()


class _SeededBatches:
    """A view of a dataset whose items are batches, keyed by (seed, indices)."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getitem__(self, key: tuple[int, list[int]]) -> Any:
        from torch.utils.data import default_collate  # noqa: PLC0415 - few tasks need it

        seed, indices = key
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed % 2**32)
        random.seed(seed)
        return default_collate([self._dataset[index] for index in indices])
