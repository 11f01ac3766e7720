"""Wraps the PyTorch datasets of a task in ``Stored``, and rejects what is no dataset."""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset

from appliance.common.errors import OperatorError
from appliance.trainer.datasets.sample_datasets import Stored
from appliance.trainer.task import Task

_SET_NAMES = {"training": "training set", "held_out": "validation set"}
_MAX_COLUMNS = 8
"""Enough for a model's inputs, targets and weights. A longer list holds one item for each sample."""


class _PlainDataset(Stored):
    """A ``Stored`` that still has its dataset's items and attributes, because the task's hooks expect the dataset."""

    def __getitem__(self, index: int) -> Any:
        return self._dataset[index]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_dataset":  # ``copy`` asks before ``_dataset`` exists
            raise AttributeError(name)
        return getattr(self._dataset, name)


def wrap_datasets(task: Task) -> Task:
    """Replace a task's map-style datasets with ``Stored``, and return the task. Raises OperatorError for other values.

    ``Task.__init__`` leaves this to the trainer, because a subclass may still replace or wrap what it has passed.
    """
    for attribute, set_name in _SET_NAMES.items():
        dataset = getattr(task, attribute)
        if has_batches(dataset):
            continue
        problem = _find_problem(dataset)
        is_read_by_fit = attribute == "training" and task.has_own_loop
        if problem and is_read_by_fit and _length_counts_samples(dataset):
            continue
        if problem:
            raise OperatorError(f"the task {task.name}: its {set_name} is {problem}")
        setattr(task, attribute, _PlainDataset(dataset))
    return task


def require_training_dataset(task: Task) -> None:
    """Raise OperatorError if only the task's own ``fit`` can read its training set, so that nothing can check it."""
    if not has_batches(task.training):
        raise OperatorError(
            f"the task {task.name} can't be checked, because only its own fit can read its training set, which is "
            f"{_find_problem(task.training)}"
        )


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


def has_batches(dataset: object) -> bool:
    """Whether the trainer can read a dataset. After ``wrap_datasets``, only a task's own ``fit`` reads any other."""
    return callable(getattr(dataset, "batches", None))


def _length_counts_samples(dataset: object) -> bool:
    """Whether a value's length can be an update's weight. It can't if it counts batches, columns or characters."""
    if isinstance(dataset, DataLoader | Mapping | str | bytes) or _holds_columns(dataset) or _holds_datasets(dataset):
        return False
    # An iterable without an index may wrap a DataLoader. An IterableDataset inherits ``__getitem__``.
    if isinstance(dataset, Iterable) and not hasattr(dataset, "__getitem__"):
        return False
    return isinstance(dataset, Sized)


def _holds_columns(dataset: object) -> bool:
    """Whether a value is a sequence such as (features, targets), rather than one of samples."""
    if isinstance(dataset, tuple) and (len(dataset) == 2 or _holds_arrays(dataset)):
        return True
    if not isinstance(dataset, tuple | list) or len(dataset) > _MAX_COLUMNS:
        return False
    return any(_may_hold_samples(item) for item in dataset)


def _may_hold_samples(item: object) -> bool:
    """Whether an item of a sequence may be many samples. A text, a record or (features, target) is one."""
    if isinstance(item, tuple | list):
        return len(item) > _MAX_COLUMNS
    return isinstance(item, Sized) and not isinstance(item, Mapping | str | bytes)


def _holds_datasets(dataset: object) -> bool:
    if not isinstance(dataset, tuple | list) or not dataset:
        return False
    return isinstance(dataset[0], Dataset | DataLoader) or has_batches(dataset[0])


def _holds_arrays(dataset: object) -> bool:
    return isinstance(dataset, tuple | list) and len(dataset) > 0 and hasattr(dataset[0], "shape")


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
    if _holds_datasets(dataset):
        return f"a {kind} of datasets or loaders; pass one Dataset, or join several with ConcatDataset"
    if _holds_columns(dataset):
        return (
            f"a {kind} whose items may be columns instead of samples; pass a Dataset, such as "
            "TensorDataset(features, targets)"
        )

    # These have a length and items, but their items are no pairs of features and a target.
    is_array = isinstance(dataset, Tensor | np.ndarray | Mapping) or hasattr(dataset, "iloc")
    if is_array or _holds_arrays(dataset):
        return f"of type {kind}, not a Dataset; pass one, such as TensorDataset(features, targets)"

    for method in ("__getitem__", "__len__"):
        if not hasattr(type(dataset), method):
            return f"of type {kind}, which has no {method}; pass a map-style Dataset of (features, target)"
    return ""
