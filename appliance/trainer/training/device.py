"""Selects the training device, and moves a task's own tensors and modules between it and the CPU."""

import contextlib
import copy
import functools
import inspect
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Machine
from appliance.site.devices import explain_missing_cuda
from appliance.tensors.nested_tensors import CPU, leaves, tensors_in, to_device
from appliance.trainer.task import Stored, Task

MAX_MOVED_BYTES = 2**24
"""A task's attribute with more bytes in tensors stays on the CPU, so that a dataset doesn't fill the device."""
_CPU_STATE = "_p2pfl_cpu_state"
"""The attribute in which a moved task keeps its CPU values: its own attributes by name, and its modules' slots."""
_MOVABLE_TYPES = (torch.Tensor, nn.Module, dict, list, tuple)  # no other mapping: it may be a file, as in h5py


class _Slot(NamedTuple):
    """A value to assign to ``holder[name]``. The holder has an object's attributes, parameters or buffers."""

    holder: dict[str, Any]
    name: str
    value: object


def select_device(settings: Machine) -> torch.device:
    """Return the device configured in ``trainer.device``. Raises OperatorError if it is unavailable."""
    if settings.device != "cpu" and torch.cuda.is_available():
        return torch.device("cuda")
    if settings.device == "cuda":
        raise OperatorError(f"trainer.device is cuda, but {explain_missing_cuda()}; auto falls back to the CPU")
    return CPU


def describe_device(device: torch.device, settings: Machine) -> str:
    """Return the device's name for the operator, with the reason if ``auto`` has fallen back to the CPU."""
    if device.type == "cuda":
        return f"cuda ({torch.cuda.get_device_name(device)})"
    if device == CPU and settings.device == "auto":
        return f"cpu ({explain_missing_cuda()})"
    return device.type


def move_task(task: Task, device: torch.device) -> None:
    """Set ``Task.device``, and move the tensors and modules among the task's attributes there.

    Their values also stay on the CPU, for ``on_cpu``: nothing can be read back from a device that has failed.
    """
    if device == CPU and _CPU_STATE not in vars(task):
        return

    attributes = _movable_attributes(task)
    modules = nn.ModuleList(leaf for leaf in leaves(attributes) if isinstance(leaf, nn.Module))
    module_slots = _move_modules(modules, device)

    cpu_attributes = {}
    for name, value in attributes.items():
        size = sum(tensor.nbytes for tensor in tensors_in(value))
        if 0 < size <= MAX_MOVED_BYTES:
            cpu_attributes[name] = to_device(value, CPU)
            vars(task)[name] = to_device(value, device)
    if isinstance(inspect.getattr_static(task, "device"), torch.device):  # or the task has its own use for this name
        cpu_attributes["device"] = CPU
        task.device = device
    vars(task)[_CPU_STATE] = (cpu_attributes, module_slots)

    for dataset in (task.training, task.held_out):
        if isinstance(dataset, Stored):  # it may call the task's methods, also in a forked worker
            dataset._loading = functools.partial(_use_cpu_values, task)


def _movable_attributes(task: Task) -> dict[str, object]:
    """Return the attributes of a task and of its classes that may hold tensors or modules."""
    attributes: dict[str, object] = {}
    for base in reversed(type(task).__mro__):
        attributes.update(vars(base))
    attributes.update(vars(task))

    attributes.pop(_CPU_STATE, None)
    return {name: value for name, value in attributes.items() if isinstance(value, _MOVABLE_TYPES)}


def _move_modules(modules: nn.ModuleList, device: torch.device) -> list[_Slot]:
    """Move modules to a device, and return the CPU values of all their tensors."""
    modules.cpu()
    cpu_slots = []
    for module in modules.modules():
        for holder in (module._parameters, module._buffers):
            for name, tensor in holder.items():
                # ``Module.to`` changes a parameter in place, and replaces a buffer.
                cpu_value = copy.deepcopy(tensor) if isinstance(tensor, nn.Parameter) else tensor
                cpu_slots.append(_Slot(holder=holder, name=name, value=cpu_value))

    # ``Module.to`` leaves plain attributes, such as a focal loss's weights.
    for module in modules.modules():
        attributes = vars(module)
        for name, value in attributes.items():
            if name in ("_parameters", "_buffers"):
                continue
            if isinstance(value, _MOVABLE_TYPES) and tensors_in(value):
                cpu_slots.append(_Slot(holder=attributes, name=name, value=to_device(value, CPU)))
                attributes[name] = to_device(value, device)

    modules.to(device)
    return cpu_slots


@contextlib.contextmanager
def on_cpu(task: Task) -> Iterator[None]:
    """Undo ``move_task`` temporarily, without using the device. Attributes that the task sets meanwhile are dropped."""
    before = dict(vars(task))
    try:
        with _use_cpu_values(task):
            yield
    finally:
        if _CPU_STATE in before:  # a tensor that the task has cached meanwhile would stay on the CPU
            vars(task).clear()
            vars(task).update(before)


@contextlib.contextmanager
def _use_cpu_values(task: Task) -> Iterator[None]:
    """Temporarily give a task and its modules the values that ``move_task`` has kept on the CPU."""
    if _CPU_STATE not in vars(task):
        yield
        return

    cpu_attributes, module_slots = vars(task)[_CPU_STATE]
    slots = [_Slot(holder=vars(task), name=name, value=value) for name, value in cpu_attributes.items()]
    slots += module_slots
    current = [_Slot(holder=holder, name=name, value=holder[name]) for holder, name, _ in slots]

    try:
        for holder, name, value in slots:
            holder[name] = value
        yield
    finally:
        for holder, name, value in current:
            holder[name] = value
