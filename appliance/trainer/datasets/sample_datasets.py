"""Datasets for training and evaluation, either held in memory or loaded lazily."""

import contextlib
import functools
import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.tensors.nested_tensors import (
    CPU,
    Nested,
    batch_length,
    leaves,
    map_tensors,
    tensors_in,
    to_device,
)
from appliance.tensors.seeding import seed_all
from appliance.trainer.datasets.random_transforms import find_random_transforms

log = logging.getLogger(__name__)

Batch = tuple[Nested, Nested]
"""Features for ``Task.inputs`` and targets for ``Task.loss``."""

_INTEGER_DTYPE_BY_SIZE = {1: torch.uint8, 2: torch.int16}


class UnevenSamplesError(OperatorError):
    """Samples of different shapes can't be stacked into a batch."""


def split_indices(indices: Tensor, size: int) -> list[Tensor]:
    """Split indices into consecutive batches of at most ``size``."""
    return [indices[start : start + size] for start in range(0, len(indices), size)]


def batch_to(batch: Batch, device: torch.device) -> Batch:
    """Return a batch with its features and its targets on a device."""
    features = to_device(batch[0], device)
    targets = to_device(batch[1], device)
    return features, targets


class Rows(Protocol):
    """A dataset that is read in batches by zero-based index."""

    def __len__(self) -> int: ...

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """Yield one batch for each tensor of indices in ``places``.

        ``seed`` seeds any randomness in loading the first batch, and is incremented for each further batch.
        """

    def digest(self) -> bytes:
        """Return a digest of the data, which prevents resuming a training run on different data."""


class MapStyle(Protocol):
    """A dataset whose items are (features, target). PyTorch's ``Dataset`` declares no ``__len__``, but it needs one."""

    def __getitem__(self, index: int, /) -> Any: ...


@dataclass(frozen=True, slots=True)
class Samples:
    """A task's dataset in memory.

    It is faster than other datasets, and needs no ``Task.sample_ids`` because it identifies samples by their content.
    Features and targets are each a tensor, or a mapping or tuple of tensors. Tensors on a GPU are copied to the CPU.

    Attributes:
        features: The features [samples, ...], of any dtype. ``Task.inputs`` converts a batch of them.
        targets: The targets [samples, ...], in the form that ``Task.loss`` expects.
        persons: An integer ID for each sample, if a person has several samples. The minimum for sharing metrics then
            counts persons instead of samples. See docs/reference/disclosure.md#few-validation-samples.
    """

    features: Nested
    targets: Nested
    persons: NDArray[np.int64] | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        for leaf in leaves((self.features, self.targets)):
            if not isinstance(leaf, Tensor):
                raise TypeError(f"Samples needs tensors, not {type(leaf).__name__}; convert with torch.as_tensor")
            if len(leaf) != len(self):
                raise ValueError(f"{len(leaf)} features and {len(self)} targets")

        if self.persons is not None and len(self.persons) != len(self):
            raise ValueError(f"{len(self.persons)} persons and {len(self)} targets")

        features = map_tensors(lambda tensor: tensor.to(CPU), self.features)
        targets = map_tensors(lambda tensor: tensor.to(CPU), self.targets)
        # The dataclass is frozen, so a plain assignment would raise.
        object.__setattr__(self, "features", features)
        object.__setattr__(self, "targets", targets)

    def __len__(self) -> int:
        return batch_length(self.targets)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:  # noqa: ARG002 - no randomness
        """Yield (features, targets) for each tensor of indices in ``places``. ``seed`` has no effect."""
        for indices in places:
            take = functools.partial(torch.index_select, dim=0, index=indices)
            yield map_tensors(take, self.features), map_tensors(take, self.targets)

    def digest(self) -> bytes:
        """Return the SHA-256 of the features and targets."""
        hasher = hashlib.sha256()
        for tensor in tensors_in((self.features, self.targets)):
            # As integers of the same size, because NumPy has neither bfloat16 nor the 8-bit floats.
            dtype = _INTEGER_DTYPE_BY_SIZE.get(tensor.itemsize, tensor.dtype)
            bits = tensor.detach().view(dtype).numpy()
            hasher.update(np.ascontiguousarray(bits).data)
        return hasher.digest()


class Stored:
    """A task's dataset that is loaded lazily, for data that is augmented or does not fit in memory.

    Augmentation may use the global random generators of PyTorch, NumPy and Python, and MONAI's transforms. They are
    seeded per batch, so a repeated or resumed run draws the same numbers.

    Args:
        dataset: A map-style dataset, in which ``dataset[index]`` is (features, target).
        workers: The number of prefetching processes. With 0, the training process loads the batches.
        collate_fn: Merges a list of samples into (features, targets), for example with padding. None stacks them.

    Attributes:
        collate_fn (Callable[[list[Any]], Any] | None): The argument of that name.
    """

    _loading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    """The context in which a batch is loaded (``training.device.move_task``)."""
    _decoding_threads = 0
    """The site's ``trainer.workers``. Only a dataset of image files uses it."""

    def __init__(self, dataset: Any, workers: int = 0, *, collate_fn: Callable[[list[Any]], Any] | None = None) -> None:
        self._dataset = dataset
        self._workers = workers
        self.collate_fn = collate_fn

    def __len__(self) -> int:
        return len(self._dataset)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """Yield (features, targets) for each tensor of indices in ``places``.

        ``seed`` seeds the loading of the first batch, and is incremented for each further batch.
        """
        from torch.utils.data import DataLoader  # noqa: PLC0415 - few tasks need it

        # The loader treats a whole batch as one item, so the worker that loads a batch also receives its seed.
        batches: Any = _SeededBatches(self)
        sampler = [(batch_seed, indices.tolist()) for batch_seed, indices in enumerate(places, start=seed)]
        workers = self._workers if len(sampler) > 1 else 0
        # Python 3.14's default, forkserver, would pickle the dataset and import PyTorch again in every worker.
        start_method = "fork" if workers else None
        loader = DataLoader(
            batches, sampler=sampler, batch_size=None, num_workers=workers, multiprocessing_context=start_method
        )

        for batch in loader:
            if isinstance(batch, OperatorError):
                raise batch
            features, targets = batch
            are_plain_numbers = all(isinstance(leaf, int | float) for leaf in leaves(targets))
            if are_plain_numbers and not isinstance(targets, Mapping):
                targets = torch.as_tensor(targets)
            yield features, targets

    def digest(self) -> bytes:
        """Return a digest of the dataset's class name and length only, since reading all samples may take hours."""
        identity = f"{type(self._dataset).__qualname__} {len(self)}"
        return hashlib.sha256(identity.encode()).digest()


def set_decoding_threads(dataset: Rows, count: int) -> None:
    """Let a dataset of image files decode them in this many threads. Other datasets are not affected."""
    if isinstance(dataset, Stored):
        dataset._decoding_threads = count


class _SeededBatches:
    """A view of a dataset whose items are batches, keyed by (seed, indices)."""

    def __init__(self, stored: Stored) -> None:
        self._dataset = stored._dataset
        self._collate_fn = stored.collate_fn
        self._loading = stored._loading
        self._transforms = find_random_transforms(self._dataset)

    def __getitem__(self, key: tuple[int, list[int]]) -> Sequence[Nested] | OperatorError:
        seed, indices = key
        with self._loading():
            return self._load(seed, indices)

    def _load(self, seed: int, indices: list[int]) -> Sequence[Nested] | OperatorError:
        """Return (features, targets), or an error. A worker that raised the error would add a traceback to its text."""
        from torch.utils.data import default_collate  # noqa: PLC0415 - few tasks need it

        seed_all(seed)
        for transform in self._transforms:  # one seed keeps the transforms of an image and of its mask in step
            transform.set_random_state(seed % 2**32)
        samples = []
        for index in indices:
            try:
                samples.append(self._dataset[index])
            except OperatorError as error:
                return error
            except Exception as error:  # a plug-in may raise anything
                if isinstance(error, RuntimeError) and "CUDA" in str(error):  # the sample is not the cause
                    raise
                # Only in this site's log, because the exception's text may quote a value.
                log.warning("sample %d can't be read", index, exc_info=error)
                return OperatorError(
                    f"bad data: sample {index} of the dataset {type(self._dataset).__name__} can't be read "
                    f"({type(error).__name__}; this site's log has the details)",
                    remedy="correct or remove the sample",
                )

        collate = self._collate_fn or default_collate
        try:
            batch = collate(samples)
        except RuntimeError:
            other = _find_other_shape(indices, samples)
            if other is None or self._collate_fn is not None:
                raise
            return UnevenSamplesError(
                f"the samples {indices[0]} and {other} have different shapes, so they can't form a batch",
                remedy="give them one shape, use Stored(dataset, collate_fn=...), or set training.batch_size = 1",
            )

        if not isinstance(batch, tuple | list):
            returned = f"a {type(batch).__name__}"
        elif len(batch) != 2:
            returned = f"{len(batch)} values"
        else:
            return batch
        source = "the dataset" if self._collate_fn is None else "collate_fn"
        return OperatorError(f"{source} returns {returned}; it must return the pair (features, target)")


def _find_other_shape(indices: list[int], samples: list[Nested]) -> int | None:
    """Return the index of the first sample whose shapes differ from the first sample's; None if all agree."""
    for index, sample in zip(indices, samples, strict=True):
        if _shapes(sample) != _shapes(samples[0]):
            return index
    return None


def _shapes(sample: Nested) -> list[tuple[int, ...]]:
    """Return the shape of each value in a sample; () for a value that is no array."""
    return [getattr(leaf, "shape", ()) for leaf in leaves(sample)]
