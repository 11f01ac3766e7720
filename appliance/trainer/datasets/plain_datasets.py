"""Wraps the PyTorch datasets of a task in ``Stored``, and rejects what is no dataset."""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from appliance.common.errors import OperatorError
from appliance.trainer.datasets.sample_datasets import Batch, Stored
from appliance.trainer.task import Task

_SET_NAMES = {"training": "training set", "held_out": "validation set"}


class _PlainDataset(Stored):
    """A ``Stored`` that still has its dataset's items and attributes, because the task's hooks expect the dataset."""

    def __getitem__(self, index: int) -> Any:
        return self._dataset[index]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_dataset":  # ``copy`` asks before ``_dataset`` exists
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``. Raises OperatorError for a training set that only the task's own ``fit`` can read."""
        if problem := _find_problem(self._dataset):
            raise OperatorError(f"the task's training set is {problem}")
        return super().batches(places, seed)


def wrap_datasets(task: Task) -> Task:
    """Replace a task's map-style datasets with ``Stored``, and return the task. Raises OperatorError for other values.

    ``Task.__init__`` leaves this to the trainer, because a subclass may still replace or wrap what it has passed.
    """
    for attribute, set_name in _SET_NAMES.items():
        dataset = getattr(task, attribute)
        if callable(getattr(dataset, "batches", None)):
            continue
        problem = _find_problem(dataset)
        is_read_by_fit = attribute == "training" and task.has_own_loop
        if problem and not (is_read_by_fit and _length_counts_samples(dataset)):
            raise OperatorError(f"the task {task.name}: its {set_name} is {problem}")
        setattr(task, attribute, _PlainDataset(dataset))
    return task


@contextlib.contextmanager
def unwrapped_datasets(task: Task) -> Iterator[None]:
    """Give a task its own datasets back, for its ``fit``."""
    wrappers = {name: getattr(task, name) for name in _SET_NAMES if isinstance(getattr(task, name), _PlainDataset)}
    for name, wrapper in wrappers.items():
        setattr(task, name, wrapper._dataset)
    try:
        yield
    finally:
        for name, wrapper in wrappers.items():
            if getattr(task, name) is wrapper._dataset:
                setattr(task, name, wrapper)
        wrap_datasets(task)  # ``fit`` may have replaced one


def _length_counts_samples(dataset: object) -> bool:
    """Whether a value's length can be an update's weight, as it can't if it counts batches, columns or characters."""
    if isinstance(dataset, DataLoader | Mapping | tuple | str | bytes):
        return False
    return isinstance(dataset, Sized)


def _find_problem(dataset: object) -> str:
    """Return what a value is and what to pass instead, or "" for a map-style dataset."""
    kind = type(dataset).__name__
    if isinstance(dataset, DataLoader):
        return "a DataLoader, but the trainer forms the batches itself; pass loader.dataset"
    if isinstance(dataset, IterableDataset):
        return (
            f"an IterableDataset ({kind}), but the trainer reads samples by index; pass a map-style Dataset, or "
            "use a training script"
        )
    if isinstance(dataset, str | bytes | os.PathLike):
        return f"a path ({kind}); pass a Dataset that reads it"

    # These have a length and items, but their items are no pairs of features and a target.
    is_array = isinstance(dataset, Tensor | np.ndarray | Mapping) or hasattr(dataset, "iloc")
    is_pair = isinstance(dataset, tuple) and len(dataset) == 2
    if is_array or is_pair:
        return f"of type {kind}, not a Dataset; pass TensorDataset(features, targets)"

    for method in ("__getitem__", "__len__"):
        if not hasattr(type(dataset), method):
            return f"of type {kind}, which has no {method}; pass a map-style Dataset of (features, target)"
    return ""
