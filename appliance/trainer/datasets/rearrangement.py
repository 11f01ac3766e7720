"""Builds a training set or a validation set from some samples of both."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from appliance.tensors.nested_tensors import map_tensors, tensors_in
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.datasets.sample_datasets import Batch, Rows, Samples, Stored

Indices = NDArray[np.int64]


class Rearrangeable(Stored, ABC):
    """A lazily loaded dataset whose samples can move to another dataset of its class."""

    @abstractmethod
    def class_indices(self) -> list[int]:
        """Return each sample's target, without loading the sample."""

    @abstractmethod
    def group_names(self) -> list[str]:
        """Return each sample's group; "" for a sample without one."""

    @property
    @abstractmethod
    def persons(self) -> NDArray[np.int64] | None:
        """See ``Samples.persons``."""

    @abstractmethod
    def rearranged(self, kept: Indices, other: Rows, taken: Indices) -> Rows:
        """See ``rearrange``. The result augments all its samples as this dataset does."""


def hash_persons(names: Iterable[str]) -> NDArray[np.int64]:
    """Return ``Samples.persons`` for identifiers. The numbers hold across files, but only in this process."""
    return np.fromiter(map(hash, names), np.int64)


def find_persons(dataset: Rows) -> NDArray[np.int64] | None:
    """Return each sample's person; None if they are unknown."""
    if isinstance(dataset, Samples | Rearrangeable) and (persons := dataset.persons) is not None:
        return np.asarray(persons)
    return None


def can_join(dataset: Rows, other: Rows) -> bool:
    """Return whether the samples of two datasets can be in one dataset."""
    if type(dataset) is Samples and type(other) is Samples:
        return _layout(dataset) == _layout(other)
    return isinstance(dataset, Rearrangeable) and type(dataset) is type(other)


def rearrange(dataset: Rows, kept: Indices, other: Rows, taken: Indices) -> Rows:
    """Return a dataset's samples at ``kept``, then those of ``other`` at ``taken``. Taking any needs ``can_join``."""
    if len(kept) == count_samples(dataset) and not len(taken):
        return dataset
    if isinstance(dataset, Rearrangeable):
        return dataset.rearranged(kept, other, taken)
    if type(dataset) is not Samples:
        return _Subset(dataset, torch.from_numpy(kept))
    return join_samples(dataset, kept, other, taken)


def join_samples(dataset: Samples, kept: Indices, other: Rows, taken: Indices) -> Samples:
    """``rearrange`` for a dataset in memory."""
    batch = next(dataset.batches([torch.from_numpy(kept)]))
    persons = find_persons(dataset)
    if persons is not None:
        persons = persons[kept]
    if len(taken):
        further_persons = find_persons(other)
        if persons is not None:
            # Samples of unknown persons count as one person.
            further_persons = np.full(len(other), -1) if further_persons is None else further_persons
            persons = np.concatenate([persons, further_persons[taken]])
        further_batch = next(other.batches([torch.from_numpy(taken)]))
        further_tensors = iter(tensors_in(further_batch))
        batch = map_tensors(lambda tensor: torch.cat([tensor, next(further_tensors)]), batch)
    features, targets = batch
    return Samples(features=features, targets=targets, persons=persons)


def _layout(samples: Samples) -> str:
    """Describe the nesting, order, shapes and types of a sample's tensors."""
    described = map_tensors(lambda tensor: (tensor.shape[1:], tensor.dtype), (samples.features, samples.targets))
    return repr(described)


class _Subset(Stored):
    """Some samples of a lazily loaded dataset."""

    def __init__(self, dataset: Rows, indices: Tensor) -> None:
        super().__init__(indices, collate_fn=getattr(dataset, "collate_fn", None))
        self._whole = dataset
        self._indices = indices

    def __getitem__(self, index: int) -> Any:
        """Return a sample, for a custom ``fit`` that reads a plain dataset through a ``DataLoader``."""
        whole: Any = self._whole
        return whole[int(self._indices[index])]

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``."""
        indices_in_whole = (self._indices[indices] for indices in places)
        return self._whole.batches(indices_in_whole, seed)

    def digest(self) -> bytes:
        """See ``Rows.digest``."""
        selection = Samples(features=self._indices, targets=self._indices)
        return self._whole.digest() + selection.digest()
