"""Keeps one sample from affecting the results of others, as differential privacy requires."""

import contextlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from appliance.trainer.datasets.sample_datasets import Batch, Rows, Samples
from appliance.trainer.task import Task

OUT_OF_MEMORY = (MemoryError, torch.OutOfMemoryError)
"""Failures of the machine, for which no sample is omitted."""

# By name, so that a trainer imports only its own task.
_MLP_TASKS = {
    "appliance.trainer.image_tasks.AnnTask",
    "appliance.trainer.tabular.task.TabularTask",
    "appliance.trainer.tabular.task.RegressionTask",
}


def is_builtin_mlp(task: Task) -> bool:
    """Return whether the task is an unmodified built-in MLP. A subclass is not.

    Such a network keeps no state and mixes no samples. Each parameter is trainable, and belongs to an ``nn.Linear``
    with a bias that is called once, on [samples, features].
    """
    return (
        f"{type(task).__module__}.{type(task).__qualname__}" in _MLP_TASKS
        and not any(map(callable, vars(task).values()))
        and type(task.training) is type(task.held_out) is Samples
    )


def read_batches(dataset: Rows, places: Sequence[Tensor], seed: int) -> Iterator[Batch | None]:
    """Like ``Rows.batches``, but yield None for a batch that can't be read."""
    done = 0
    with contextlib.suppress(Exception):  # a plug-in may raise anything
        for batch in dataset.batches(places, seed):
            yield batch
            done += 1
    for index in range(done, len(places)):
        try:
            yield next(iter(dataset.batches([places[index]], seed + index)))
        except OUT_OF_MEMORY:
            raise
        except Exception:
            yield None


class ModuleSnapshot:
    """A copy of the state of a network and of its task's modules, to undo whatever a sample writes to them.

    It covers parameters, buffers and other attributes, also inside containers. Frozen parameters are copied too,
    because a write through ``.data`` can't be detected.
    """

    def __init__(self, task: Task, network: nn.Module) -> None:
        self._roots = (network, *(each for each in vars(task).values() if isinstance(each, nn.Module)))
        self.save()

    def save(self) -> None:
        """Replace the copy with the current state."""
        self._containers: list[tuple[Any, Any]] = []
        self._tensors: list[tuple[Tensor, Tensor, Tensor, Tensor]] = []
        self._arrays: list[tuple[Any, Any]] = []
        self._scripted: list[tuple[nn.Module, str, Tensor]] = []
        pending: list[Any] = [*self._roots]
        seen: dict[int, Any] = {}
        while pending:
            if id(value := pending.pop()) not in seen:
                seen[id(value)] = value
                pending += self._save_value(value)

    def _save_value(self, value: Any) -> Sequence[Any]:
        """Copy one value, and return those that it contains."""
        if isinstance(value, nn.Module):
            if isinstance(value, torch.jit.ScriptModule):  # its tensors are not in ``vars``
                self._scripted += [(value, *each) for each in value.named_buffers(recurse=False)]
            return [vars(value), *value.children(), *value.parameters(recurse=False), *value.buffers(recurse=False)]
        if type(value) in (dict, OrderedDict, defaultdict, Counter, list, set, deque):  # others may be immutable
            self._containers.append((value, dict(value) if isinstance(value, dict) else list(value)))
            return list(value.values() if isinstance(value, dict) else value)
        if isinstance(value, Tensor) and not value.is_inference():
            elements = data = value.data
            if data.layout is torch.strided and 0 in data.stride():  # an expanded tensor can't be written to
                elements = data[tuple(slice(None if stride else 1) for stride in data.stride())]
            self._tensors.append((value, data, elements, elements.clone()))
        elif isinstance(value, np.ndarray) and value.flags.writeable:
            self._arrays.append((value, value.copy()))
        return value if isinstance(value, tuple) else ()

    def restore(self) -> None:
        """Return to the saved state. Tensors keep their storage, which optimizers refer to."""
        for container, items in self._containers:
            if container or items:
                container.clear()
                (container.update if isinstance(container, dict | set) else container.extend)(items)
        for module, name, buffer in self._scripted:
            setattr(module, name, buffer)
        for tensor, data, elements, saved in self._tensors:
            elements.copy_(saved)
            tensor.data = data
        for array, values in self._arrays:
            array[...] = values
