"""Datasets for training and evaluation, either held in memory or loaded lazily."""

import contextlib
import functools
import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.trainer.tensors.nested_tensors import (
    CPU,
    Nested,
    batch_length,
    leaves,
    map_tensors,
    tensors_in,
    to_device,
)
from appliance.trainer.tensors.seeding import seed_all

log = logging.getLogger(__name__)

Batch = tuple[Nested, Nested]
"""Features for ``Task.inputs`` and targets for ``Task.loss``."""


class UnevenSamplesError(OperatorError):
    """Samples of different shapes can't be stacked into a batch."""


def split_indices(indices: Tensor, size: int) -> list[Tensor]:
    """Split indices into consecutive batches of at most ``size``."""
    return [indices[start : start + size] for start in range(0, len(indices), size)]


def batch_to(batch: Batch, device: torch.device) -> Batch:
    return to_device(batch[0], device), to_device(batch[1], device)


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

    Each is a tensor, or a mapping or tuple of tensors. Tensors on a GPU are copied to the CPU.
    """

    features: Nested
    targets: Nested

    def __post_init__(self) -> None:
        for leaf in leaves((self.features, self.targets)):
            if not isinstance(leaf, Tensor):
                raise TypeError(f"Samples needs tensors, not {type(leaf).__name__}; convert with torch.as_tensor")
            if len(leaf) != len(self):
                raise ValueError(f"{len(leaf)} features and {len(self)} targets")
        for name in ("features", "targets"):
            object.__setattr__(self, name, map_tensors(lambda tensor: tensor.to(CPU), getattr(self, name)))

    def __len__(self) -> int:
        return batch_length(self.targets)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:  # noqa: ARG002 - no randomness
        """See ``Rows.batches``."""
        for indices in places:
            take = functools.partial(torch.index_select, dim=0, index=indices)
            yield map_tensors(take, self.features), map_tensors(take, self.targets)

    def digest(self) -> bytes:
        """Return the SHA-256 of the features and targets."""
        hasher = hashlib.sha256()
        for tensor in tensors_in((self.features, self.targets)):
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
        collate_fn: merges a list of samples into (features, targets), for example with padding. None stacks them.
    """

    _loading: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    """The context in which a batch is loaded (``device.move_task``)."""

    def __init__(self, dataset: Any, workers: int = 0, *, collate_fn: Callable[[list[Any]], Any] | None = None) -> None:
        self._dataset = dataset
        self._workers = workers
        self.collate_fn = collate_fn

    def __len__(self) -> int:
        return len(self._dataset)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``."""
        from torch.utils.data import DataLoader  # noqa: PLC0415 - few tasks need it

        # The loader treats a whole batch as one item, so the worker that loads a batch also receives its seed.
        batches: Any = _SeededBatches(self)
        sampler = [(batch_seed, indices.tolist()) for batch_seed, indices in enumerate(places, start=seed)]
        workers = self._workers if len(sampler) > 1 else 0
        # Python 3.14's default, forkserver, would pickle the dataset and import PyTorch again in every worker.
        start = "fork" if workers else None
        loader = DataLoader(
            batches, sampler=sampler, batch_size=None, num_workers=workers, multiprocessing_context=start
        )
        for batch in loader:
            if isinstance(batch, OperatorError):
                raise batch
            features, targets = batch
            is_numbers = all(isinstance(leaf, int | float) for leaf in leaves(targets))
            yield features, torch.as_tensor(targets) if is_numbers and not isinstance(targets, Mapping) else targets

    def digest(self) -> bytes:
        """Return a digest of the dataset's class name and length only, since reading all samples may take hours."""
        return hashlib.sha256(f"{type(self._dataset).__qualname__} {len(self)}".encode()).digest()


class _SeededBatches:
    """A view of a dataset whose items are batches, keyed by (seed, indices)."""

    def __init__(self, stored: Stored) -> None:
        self._dataset, self._collate_fn, self._loading = stored._dataset, stored.collate_fn, stored._loading

    def __getitem__(self, key: tuple[int, list[int]]) -> Any:
        with self._loading():
            return self._load(*key)

    def _load(self, seed: int, indices: list[int]) -> Any:
        """Return a batch or an OperatorError. A worker that raised it would add a traceback to its message."""
        from torch.utils.data import default_collate  # noqa: PLC0415 - few tasks need it

        seed_all(seed)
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
                    f"({type(error).__name__}; this site's log has the details); correct or remove the sample"
                )
        try:
            batch = (self._collate_fn or default_collate)(samples)
        except RuntimeError:
            shapes = [[getattr(leaf, "shape", ()) for leaf in leaves(sample)] for sample in samples]
            other = next((index for index, shape in zip(indices, shapes, strict=True) if shape != shapes[0]), None)
            if other is None or self._collate_fn is not None:
                raise
            return UnevenSamplesError(
                f"the samples {indices[0]} and {other} have different shapes, so they can't form a batch; give them "
                "one shape, pass a collate_fn to Stored, or set training.batch_size = 1"
            )
        if not isinstance(batch, tuple | list) or len(batch) != 2:
            source = "the dataset" if self._collate_fn is None else "collate_fn"
            found = f"{len(batch)} values" if isinstance(batch, tuple | list) else f"a {type(batch).__name__}"
            return OperatorError(f"{source} returns {found}; it must return the pair (features, target)")
        return batch
