"""Saves and restores the whole state of modules."""

import contextlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

_MIN_LAZY_ELEMENTS = 2**12
_HAS_LAZY_COPIES = hasattr(torch, "_lazy_clone") and {"_is_cow_tensor", "_data_address"} <= vars(torch._C).keys()


class _SavedTensor(NamedTuple):
    """What is needed to restore a tensor in its original storage.

    Attributes:
        tensor: the object that the module holds.
        data: ``tensor.data`` when it was saved.
        elements: a writable view of ``data``.
        values: a copy of ``elements``.
        is_lazy: whether both share their memory until either is written to.
    """

    tensor: Tensor
    data: Tensor
    elements: Tensor
    values: Tensor
    is_lazy: bool = False


def _save_tensors(tensors: Sequence[Tensor]) -> list[_SavedTensor]:
    trained = [tensor.untyped_storage() for tensor in tensors if tensor.requires_grad and _is_plain_parameter(tensor)]
    trained_ids = set(map(id, trained))

    def may_be_lazy(tensor: Tensor) -> bool:
        """A frozen parameter that is tied to a trainable one must keep its storage."""
        return _is_large_frozen_parameter(tensor) and id(tensor.untyped_storage()) not in trained_ids

    return [_save_tensor(tensor, may_be_lazy=may_be_lazy(tensor)) for tensor in tensors]


def _save_tensor(tensor: Tensor, *, may_be_lazy: bool) -> _SavedTensor:
    if may_be_lazy:
        with contextlib.suppress(RuntimeError):  # its allocator can't share memory
            return _save_lazily(tensor)

    data = tensor.data
    elements = data
    if data.layout is torch.strided and 0 in data.stride():
        # An expanded tensor can't be written to, so keep only the first element along each expanded axis.
        slices = [slice(0, 1) if stride == 0 else slice(None) for stride in data.stride()]
        elements = data[tuple(slices)]
    return _SavedTensor(tensor=tensor, data=data, elements=elements, values=elements.clone())


def _is_plain_parameter(tensor: Tensor) -> bool:
    return type(tensor) is nn.Parameter and tensor.is_cpu and tensor.layout is torch.strided


def _is_large_frozen_parameter(tensor: Tensor) -> bool:
    if not _HAS_LAZY_COPIES or not _is_plain_parameter(tensor):
        return False
    return not tensor.requires_grad and tensor.numel() >= _MIN_LAZY_ELEMENTS


def _save_lazily(tensor: Tensor) -> _SavedTensor:
    """Copy on write. PyTorch notices any write to the storage, also through ``.data``, a view or a new NumPy array."""
    if not torch._C._is_cow_tensor(tensor):  # an earlier array or a mapped file could change the storage unnoticed
        tensor.data = tensor.data.clone()

    data = tensor.data
    return _SavedTensor(tensor=tensor, data=data, elements=data, values=torch._lazy_clone(data), is_lazy=True)


def _is_unwritten(saved: _SavedTensor) -> bool:
    """A write gives a tensor memory of its own."""
    if not saved.is_lazy:
        return False
    address = torch._C._data_address  # type: ignore[attr-defined]
    return bool(address(saved.elements) == address(saved.values))


class ModuleSnapshot:
    """A copy of the state of modules, to undo whatever a sample writes to them.

    It covers parameters, buffers and other attributes, also inside containers. On the CPU, a large frozen
    parameter is copied only if something writes to it. It first moves to a new storage, which earlier views of it
    don't follow.
    """

    def __init__(self, *roots: object) -> None:
        """A root that has no such state, like a plain function, is ignored."""
        self._roots = roots
        self.save()

    def save(self) -> None:
        """Replace the copy with the current state."""
        self._containers: list[tuple[Any, Any]] = []
        self._arrays: list[tuple[NDArray[Any], NDArray[Any]]] = []
        self._scripted: list[tuple[nn.Module, str, Tensor]] = []

        pending: list[object] = list(self._roots)
        seen: dict[int, object] = {}  # holds the values, so that their ids stay unique
        while pending:
            value = pending.pop()
            if id(value) not in seen:
                seen[id(value)] = value
                pending += self._save_value(value)

        tensors = [value for value in seen.values() if isinstance(value, Tensor) and not value.is_inference()]
        self._tensors = _save_tensors(tensors)

    def _save_value(self, value: Any) -> Sequence[Any]:
        """Copy one value unless it is a tensor, and return the values that it contains."""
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

        if isinstance(value, np.ndarray) and value.flags.writeable:
            self._arrays.append((value, value.copy()))
        return value if isinstance(value, tuple) else ()

    def restore(self) -> None:
        """Return to the saved state. Trainable tensors keep their storage, which optimizers refer to."""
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
            if not _is_unwritten(saved):
                saved.elements.copy_(saved.values)
            saved.tensor.data = saved.data
        for array, values in self._arrays:
            array[...] = values
