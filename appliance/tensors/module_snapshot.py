"""Saves and restores the whole state of modules."""

import operator
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn


class _SavedTensor(NamedTuple):
    """What is needed to restore a tensor in its original storage.

    Attributes:
        tensor: the object that the module holds.
        data: ``tensor.data`` when it was saved.
        elements: a writable view of ``data``.
        values: a copy of ``elements``.
    """

    tensor: Tensor
    data: Tensor
    elements: Tensor
    values: Tensor


def _save_tensor(tensor: Tensor) -> _SavedTensor:
    data = tensor.data
    elements = data
    if data.layout is torch.strided and 0 in data.stride():
        # An expanded tensor can't be written to, so keep only the first element along each expanded axis.
        slices = [slice(0, 1) if stride == 0 else slice(None) for stride in data.stride()]
        elements = data[tuple(slices)]
    return _SavedTensor(tensor=tensor, data=data, elements=elements, values=elements.clone())


def _is_intact(saved: _SavedTensor) -> bool:
    return saved.tensor.is_set_to(saved.data) and saved.elements.equal(saved.values)


def _has_same_items(container: Any, items: Any) -> bool:
    if len(container) != len(items):
        return False
    if isinstance(container, dict):
        return all(key in container and container[key] is item for key, item in items.items())
    return all(map(operator.is_, container, items))


class ModuleSnapshot:
    """A copy of the state of modules, to undo whatever a sample writes to them.

    It covers parameters, buffers and other attributes, also inside containers. Frozen parameters are copied too,
    because a write through ``.data`` can't be detected.
    """

    def __init__(self, *roots: object) -> None:
        """A root that has no such state, like a plain function, is ignored."""
        self._roots = roots
        self.save()

    def save(self) -> None:
        """Replace the copy with the current state."""
        self._containers: list[tuple[Any, Any]] = []
        self._tensors: list[_SavedTensor] = []
        self._arrays: list[tuple[NDArray[Any], NDArray[Any]]] = []
        self._scripted: list[tuple[nn.Module, str, Tensor]] = []

        pending: list[object] = list(self._roots)
        seen: dict[int, object] = {}  # holds the values, so that their ids stay unique
        while pending:
            value = pending.pop()
            if id(value) not in seen:
                seen[id(value)] = value
                pending += self._save_value(value)

    def _save_value(self, value: Any) -> Sequence[Any]:
        """Copy one value, and return the values that it contains."""
        if isinstance(value, nn.Module):
            if isinstance(value, torch.jit.ScriptModule):  # its tensors are not in ``vars``
                for name, buffer in value.named_buffers(recurse=False):
                    self._scripted.append((value, name, buffer))
            return [vars(value), *value.children(), *value.parameters(recurse=False), *value.buffers(recurse=False)]

        # Only these exact types: other containers may be immutable.
        value_type = type(value)
        if value_type in (dict, OrderedDict, defaultdict, Counter):
            self._containers.append((value, dict(value)))
            return list(value.values())
        if value_type in (list, set, deque):
            self._containers.append((value, list(value)))
            return list(value)

        if isinstance(value, Tensor) and not value.is_inference():
            self._tensors.append(_save_tensor(value))
        elif isinstance(value, np.ndarray) and value.flags.writeable:
            self._arrays.append((value, value.copy()))
        return value if isinstance(value, tuple) else ()

    def has_changed(self) -> bool:
        """Return whether the state differs from the saved one. A NaN counts as a change."""
        if not all(_has_same_items(container, items) for container, items in self._containers):
            return True
        if not all(np.array_equal(array, values) for array, values in self._arrays):
            return True
        return not all(_is_intact(saved) for saved in self._tensors)

    def restore(self) -> None:
        """Return to the saved state. Tensors keep their storage, which optimizers refer to."""
        for container, items in self._containers:
            if container or items:
                container.clear()
                if isinstance(container, dict | set):
                    container.update(items)
                else:
                    container.extend(items)

        for module, name, buffer in self._scripted:
            setattr(module, name, buffer)
        for saved in self._tensors:
            saved.elements.copy_(saved.values)
            saved.tensor.data = saved.data
        for array, values in self._arrays:
            array[...] = values
