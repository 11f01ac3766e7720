"""Calls of a task's network and loss on one batch."""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.trainer.tensors.classification import main_output
from appliance.trainer.tensors.nested_tensors import Nested, map_tensors, repeat_twice, tensors_in

if TYPE_CHECKING:
    from appliance.trainer.task import Task


def run_network(task: "Task", network: nn.Module, features: Nested) -> Any:
    """Return the network's outputs for a batch of features.

    A mapping is passed as keyword arguments, and a tuple as several arguments, if ``forward`` is declared that way.
    """
    inputs = task.inputs(features)
    try:
        if isinstance(inputs, Mapping) and _takes_keywords(type(network), tuple(inputs)):
            return network(**inputs)
        if type(inputs) in (tuple, list) and _takes_several(type(network), len(inputs)):
            return network(*inputs)
        return network(inputs)
    except (RuntimeError, ValueError) as error:
        if problem := _find_dtype_mismatch(network, inputs, error):
            raise OperatorError(f"the task {task.name}: {problem}") from error
        raise


@functools.cache
def _arguments(forward: Callable[..., Any]) -> list[inspect.Parameter]:
    return list(inspect.signature(forward).parameters.values())[1:]


def _takes_keywords(module_type: type[nn.Module], keys: tuple[object, ...]) -> bool:
    arguments = _arguments(module_type.forward)
    named = [each for each in arguments if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    takes_any = any(each.kind is each.VAR_KEYWORD for each in arguments)
    if not named:  # a wrapper, such as peft's
        return takes_any
    matches = sum(each.name in keys for each in named)
    # ``forward(self, image)`` may also mean a mapping with the keys "image" and "age".
    return len(named) > 1 and matches > 0 if matches < len(keys) else matches > 0


def _takes_several(module_type: type[nn.Module], count: int) -> bool:
    positional = [each for each in _arguments(module_type.forward) if each.kind is each.POSITIONAL_OR_KEYWORD]
    return 1 < count <= len(positional) and (
        positional[1].default is inspect.Parameter.empty or module_type.__module__.startswith("torch.")
    )


def _find_dtype_mismatch(network: nn.Module, inputs: Nested, error: Exception) -> str:
    weights = {parameter.dtype for parameter in network.parameters()}
    given = {tensor.dtype for tensor in tensors_in(inputs)}
    if len(weights) != 1 or len(given) != 1 or weights == given or "type" not in str(error).lower():
        return ""
    if "indices" in str(error):  # an embedding wants integers, whatever its weights are
        return ""
    return f"its inputs are {given.pop()}, but its weights are {weights.pop()}; convert the inputs in Task.inputs"


def compute_loss(task: "Task", outputs: Nested, targets: Nested) -> Tensor:
    """Return a batch's loss. Raises OperatorError unless it is one number."""
    try:
        loss: object = task.loss(outputs, targets)
    except (RuntimeError, ValueError):
        logits = main_output(outputs)
        if not isinstance(logits, Tensor) or not logits.isnan().any():
            raise
        return logits.sum()  # NaN, like the losses that don't reject it
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        found = f"shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
        raise OperatorError(
            f"the task {task.name}: its loss returns {found}; it must return the batch's mean, a tensor"
        )
    return loss


def ignores_all_targets(task: "Task", outputs: Nested, targets: Nested) -> bool:
    """Return whether the loss is NaN only because it is a mean over nothing, as with ``ignore_index``.

    In that case it is finite for a batch that has the same samples and further ones with ordinary targets.
    """

    def is_finite_with(label: int) -> bool:
        extended = map_tensors(lambda tensor: torch.cat([tensor, torch.full_like(tensor, label)]), targets)
        return bool(task.loss(repeat_twice(outputs), extended).isfinite())

    try:
        with torch.no_grad():
            return bool(task.loss(outputs, targets).isnan()) and any(map(is_finite_with, (0, 1)))
    except Exception:  # a plug-in may raise anything for the made-up batch
        return False
