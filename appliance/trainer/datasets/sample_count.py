"""Counts the samples of a training set, which may be any value with a length if the task has its own ``fit``."""

import itertools
from collections.abc import Sized
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from appliance.tensors.seeding import seeded


def count_samples(dataset: Sized) -> int:
    """Return a dataset's length, or the samples behind a loader's batches. Raises TypeError without a length."""
    length = len(dataset)
    if not length or not isinstance(dataset, DataLoader):
        return length

    source = dataset.dataset
    if isinstance(source, IterableDataset):
        return len(source)  # type: ignore[arg-type]  # the loader has a length, so it has one

    drawn = _count_indices(dataset)
    if isinstance(source, Sized):
        return min(drawn, len(source))  # oversampling adds no samples
    return drawn


def _count_indices(loader: DataLoader[Any]) -> int:
    """Return the number of indices in an epoch. Those that ``drop_last`` omits count, because shuffling varies them."""
    sampler: Any = loader.batch_sampler
    if sampler is None:  # with ``batch_size=None``, the sampler may form the batches
        sampler = loader.sampler
    if type(sampler) is BatchSampler:
        return len(sampler.sampler)  # type: ignore[arg-type]  # likewise

    count = 0
    with seeded(0):
        for indices in itertools.islice(sampler, len(loader)):
            is_batch = loader.batch_sampler is not None or isinstance(indices, list)
            if is_batch:
                count += len(indices)
            else:
                count += 1
    return count
