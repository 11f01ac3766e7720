"""Selection of the layers that stay at the site (FedBN, Li et al. 2021), from ``Task.local_layers``."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from torch import Tensor, nn

from appliance.aggregation.column_statistics import POOLED_BUFFER
from appliance.common.errors import OperatorError
from appliance.trainer.task import Task


def find_local_tensors(task: Task, module: nn.Module) -> frozenset[str]:
    """Return the names of the trainable parameters and persistent buffers of the local layers.

    A tied tensor is local if any of its names is. Raises OperatorError if a pattern selects nothing.
    """
    patterns = task.local_layers
    if not patterns:
        return frozenset()
    if isinstance(patterns, str | type):
        patterns = [patterns]

    state = module.state_dict(keep_vars=True)
    tensors = {name: value for name, value in state.items() if _can_be_local(name, value)}
    modules = dict(module.named_modules(remove_duplicate=False))

    selected = set[int]()
    for pattern in patterns:
        if not isinstance(pattern, str | type):
            raise OperatorError(
                f"the task {task.name}: local_layers has a {type(pattern).__name__} object; give module types or names"
            )
        matches = {id(tensor) for name, tensor in tensors.items() if _matches(pattern, name, modules)}
        if not matches:
            label = repr(pattern) if isinstance(pattern, str) else pattern.__name__
            examples = _list_layers(tensors)
            raise OperatorError(
                f"the task {task.name}: {label} in local_layers matches no layer with trainable parameters or buffers; "
                f"its network has {examples}"
            )
        selected |= matches

    named = (*module.named_parameters(), *module.named_buffers())
    return frozenset(name for name, tensor in named if id(tensor) in selected)


def _can_be_local(name: str, value: object) -> bool:
    """Return whether a state dict's entry is a trainable parameter, or a buffer other than the column statistics."""
    if not isinstance(value, Tensor):
        return False
    if isinstance(value, nn.Parameter) and not value.requires_grad:
        return False
    _, _, attribute = name.rpartition(".")
    return attribute != POOLED_BUFFER


def _list_layers(tensor_names: Iterable[str]) -> str:
    """Name the layers that own these tensors, for a message. A long list keeps its first and its last three layers."""
    owners = []
    for name in tensor_names:
        module_path, _, _ = name.rpartition(".")
        owners.append(module_path or name)

    layers = list(dict.fromkeys(owners))
    if len(layers) > 6:
        layers = [*layers[:3], "...", *layers[-3:]]
    return ", ".join(layers)


def _matches(pattern: type | str, name: str, modules: dict[str, nn.Module]) -> bool:
    """Return whether a pattern matches a tensor, or any module that contains it."""
    parts = name.split(".")
    # For "head.bias": "" (the whole network, which only a type can match), "head" and "head.bias".
    paths = [".".join(parts[:length]) for length in range(len(parts) + 1)]
    if isinstance(pattern, str):
        return any(fnmatchcase(path, pattern) for path in paths[1:])
    return any(isinstance(modules.get(path), pattern) for path in paths)
