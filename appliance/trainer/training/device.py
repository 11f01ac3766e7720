"""Selects the training device, and moves a task's own tensors and modules between it and the CPU."""

import contextlib
import copy
import functools
import inspect
from collections.abc import Iterator

import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Machine
from appliance.trainer.task import Stored, Task
from appliance.trainer.tensors.nested_tensors import CPU, leaves, tensors_in, to_device

MAX_MOVED_BYTES = 2**24
"""A task's attribute with more bytes in tensors stays on the CPU, so that a dataset doesn't fill the device."""
_CPU_STATE = "_p2pfl_cpu_state"


def select_device(settings: Machine) -> torch.device:
    """Return the device configured in ``trainer.device``. Raises OperatorError if it is unavailable."""
    if settings.device != "cpu" and torch.cuda.is_available():
        return torch.device("cuda")
    if settings.device == "cuda":
        raise OperatorError(f"trainer.device is cuda, but {_no_cuda_reason()}; auto falls back to the CPU")
    return CPU


def describe_device(device: torch.device, settings: Machine) -> str:
    """Return the device's name for the operator, with the reason if ``auto`` has fallen back to the CPU."""
    if device.type == "cuda":
        return f"cuda ({torch.cuda.get_device_name(device)})"
    return f"cpu ({_no_cuda_reason()})" if device == CPU and settings.device == "auto" else device.type


def _no_cuda_reason() -> str:
    return "PyTorch finds no CUDA device" if torch.version.cuda else "this PyTorch is built without CUDA"


def move_task(task: Task, device: torch.device) -> None:
    """Set ``Task.device``, and move the tensors and modules among the task's attributes there.

    Their values also stay on the CPU, for ``on_cpu``: nothing can be read back from a device that has failed.
    """
    if device == CPU and _CPU_STATE not in vars(task):
        return
    members = {name: value for owner in (*reversed(type(task).__mro__), task) for name, value in vars(owner).items()}
    kinds = torch.Tensor, nn.Module, dict, list, tuple  # no other mapping: it may be a file, as in h5py
    members = {name: value for name, value in members.items() if isinstance(value, kinds) and name != _CPU_STATE}
    modules = nn.ModuleList(leaf for leaf in leaves(members) if isinstance(leaf, nn.Module)).cpu()
    # ``Module.to`` changes a parameter in place, and replaces a buffer.
    tensors = [
        (holder, name, copy.deepcopy(tensor) if isinstance(tensor, nn.Parameter) else tensor)
        for module in modules.modules()
        for holder in (module._parameters, module._buffers)
        for name, tensor in holder.items()
    ]
    for holder in map(vars, modules.modules()):  # ``Module.to`` leaves plain attributes, such as a focal loss's weights
        for name, value in holder.items():
            if (
                name not in ("_parameters", "_buffers")
                and isinstance(value, kinds)
                and any(True for _ in tensors_in(value))
            ):
                tensors.append((holder, name, to_device(value, CPU)))
                holder[name] = to_device(value, device)
    modules.to(device)
    attributes = {}
    for name, value in members.items():
        if 0 < sum(tensor.nbytes for tensor in tensors_in(value)) <= MAX_MOVED_BYTES:
            attributes[name], vars(task)[name] = to_device(value, CPU), to_device(value, device)
    if isinstance(inspect.getattr_static(task, "device"), torch.device):  # or the task has its own use for this name
        attributes["device"], task.device = CPU, device
    vars(task)[_CPU_STATE] = attributes, tensors
    for dataset in (task.training, task.held_out):
        if isinstance(dataset, Stored):  # it may call the task's methods, also in a forked worker
            dataset._loading = functools.partial(_use_cpu_values, task)


@contextlib.contextmanager
def on_cpu(task: Task) -> Iterator[None]:
    """Undo ``move_task`` temporarily, without using the device. Attributes that the task sets meanwhile are dropped."""
    before = dict(vars(task))
    try:
        with _use_cpu_values(task):
            yield
    finally:
        if _CPU_STATE in before:  # a tensor that it has cached is on the CPU
            vars(task).clear()
            vars(task).update(before)


@contextlib.contextmanager
def _use_cpu_values(task: Task) -> Iterator[None]:
    attributes, tensors = vars(task).get(_CPU_STATE, ({}, []))
    slots = [*((vars(task), *each) for each in attributes.items()), *tensors]
    current = [(holder, name, holder[name]) for holder, name, _ in slots]
    try:
        for holder, name, value in slots:
            holder[name] = value
        yield
    finally:
        for holder, name, value in current:
            holder[name] = value
