"""Wraps the PyTorch datasets of a task in ``Stored``, and rejects what is no dataset."""

import contextlib
import os
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from appliance.common.errors import OperatorError
from appliance.trainer.datasets.sample_datasets import Stored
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


def wrap_datasets(task: Task) -> Task:
    """Replace a task's map-style datasets with ``Stored``, and return the task. Raises OperatorError for other values.

    ``Task.__init__`` leaves this to the trainer, because a subclass may still replace or wrap what it has passed.
    """
    for attribute, set_name in _SET_NAMES.items():
        dataset = getattr(task, attribute)
        if has_batches(dataset):
            continue
        problem = _find_problem(dataset)
        if not problem:
            setattr(task, attribute, _PlainDataset(dataset))
        elif attribute == "training" and task.has_own_loop:
            _require_length(task)
        else:
            raise OperatorError(f"the task {task.name}: its {set_name} is {problem}")
    return task


def _require_length(task: Task) -> None:
    try:
        len(task.training)
    except TypeError as error:
        raise OperatorError(
            f"the task {task.name}: its training set has no length ({error}), which is the weight of its updates",
            remedy="add a __len__ that counts the samples",
        ) from error


def has_own_sample_format(task: Task) -> bool:
    """Whether the training samples need not be (features, target), because the task's own ``fit`` reads them."""
    is_plain = isinstance(task.training, _PlainDataset) or not has_batches(task.training)
    return is_plain and task.has_own_loop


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


def _is_pair(sample: object) -> bool:
    return isinstance(sample, tuple | list) and len(sample) == 2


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
    if isinstance(dataset, tuple | list) and not all(map(_is_pair, dataset)):
        return (
            f"a {kind} whose items are not pairs of features and a target; pass one Dataset, such as "
            "TensorDataset(features, targets) or ConcatDataset(datasets)"
        )

    # These have a length and items, but their items are no pairs of features and a target.
    if isinstance(dataset, Tensor | np.ndarray | Mapping) or hasattr(dataset, "iloc"):
        return f"of type {kind}, not a Dataset; pass one, such as TensorDataset(features, targets)"

    for method in ("__getitem__", "__len__"):
        if not hasattr(type(dataset), method):
            return f"of type {kind}, which has no {method}; pass a map-style Dataset of (features, target)"
    return ""
