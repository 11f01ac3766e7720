"""Selection of the layers that stay at the site (FedBN, Li et al. 2021), from ``Task.local_layers``."""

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
    tensors = {
        name: tensor
        for name, tensor in module.state_dict(keep_vars=True).items()
        if isinstance(tensor, Tensor)
        and (tensor.requires_grad or not isinstance(tensor, nn.Parameter))
        and name.rpartition(".")[2] != POOLED_BUFFER
    }
    modules = dict(module.named_modules(remove_duplicate=False))
    selected = set[int]()
    for pattern in [patterns] if isinstance(patterns, str | type) else patterns:
        if not isinstance(pattern, str | type):
            raise OperatorError(
                f"the task {task.name}: local_layers has a {type(pattern).__name__} object; give module types or names"
            )
        matches = {id(tensor) for name, tensor in tensors.items() if _matches(pattern, name, modules)}
        if not matches:
            label = repr(pattern) if isinstance(pattern, str) else pattern.__name__
            owners = list(dict.fromkeys(name.rpartition(".")[0] or name for name in tensors))
            examples = ", ".join(owners if len(owners) <= 6 else [*owners[:3], "...", *owners[-3:]])
            raise OperatorError(
                f"the task {task.name}: {label} in local_layers matches no layer with trainable parameters or buffers; "
                f"its network has {examples}"
            )
        selected |= matches
    named = (*module.named_parameters(), *module.named_buffers())
    return frozenset(name for name, tensor in named if id(tensor) in selected)


def _matches(pattern: type | str, name: str, modules: dict[str, nn.Module]) -> bool:
    """Return whether a pattern matches a tensor, or any module that contains it."""
    parts = name.split(".")
    paths = [".".join(parts[:length]) for length in range(len(parts) + 1)]
    if isinstance(pattern, str):
        return any(fnmatchcase(path, pattern) for path in paths[1:])
    return any(isinstance(modules.get(path), pattern) for path in paths)
