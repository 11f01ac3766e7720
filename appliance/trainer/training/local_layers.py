"""Selection of the layers that stay at the site (FedBN, Li et al. 2021), from ``Task.local_layers``."""

from torch import Tensor, nn

from appliance.aggregation.column_statistics import POOLED_BUFFER
from appliance.common.layer_patterns import select_tensors
from appliance.trainer.task import Task


def find_local_tensors(task: Task, module: nn.Module) -> frozenset[str]:
    """Return the names of the trainable parameters and persistent buffers of the local layers.

    A tied tensor is local if any of its names is. Raises OperatorError if a pattern selects nothing.
    """
    if not task.local_layers:
        return frozenset()

    state = module.state_dict(keep_vars=True)
    tensors = {name: value for name, value in state.items() if _can_be_local(name, value)}
    modules = dict(module.named_modules(remove_duplicate=False))
    selected = select_tensors(task.local_layers, tensors, modules, argument=f"the task {task.name}: local_layers")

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
