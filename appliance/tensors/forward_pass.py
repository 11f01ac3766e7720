"""Calls of a task's network and loss on one batch."""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.tensors.classification import main_output
from appliance.tensors.nested_tensors import Nested, map_tensors, repeat_twice, tensors_in


class BatchHooks(Protocol):
    """The part of ``Task`` that a forward pass uses."""

    name: str

    def inputs(self, features: Nested) -> Nested:
        """Return the network's inputs for a batch of features."""

    def loss(self, outputs: Nested, targets: Nested) -> Tensor:
        """Return the mean loss of a batch."""


def run_network(task: BatchHooks, network: nn.Module, features: Nested) -> Any:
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
    """Return the arguments that a ``forward`` method declares after ``self``."""
    arguments = inspect.signature(forward).parameters.values()
    return list(arguments)[1:]


def _takes_keywords(module_type: type[nn.Module], keys: tuple[object, ...]) -> bool:
    """Return whether ``forward`` expects a mapping with these keys as keyword arguments."""
    arguments = _arguments(module_type.forward)
    variadic_kinds = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    names = [argument.name for argument in arguments if argument.kind not in variadic_kinds]
    if not names:  # a wrapper, such as peft's
        return any(argument.kind is argument.VAR_KEYWORD for argument in arguments)

    # ``forward(self, image)`` may also mean a mapping with the keys "image" and "age".
    if len(names) == 1 and len(keys) > 1:
        return False
    return any(name in keys for name in names)


def _takes_several(module_type: type[nn.Module], count: int) -> bool:
    """Return whether ``forward`` expects a tuple of ``count`` inputs as separate arguments."""
    arguments = _arguments(module_type.forward)
    positional = [argument for argument in arguments if argument.kind is argument.POSITIONAL_OR_KEYWORD]
    if not 1 < count <= len(positional):
        return False

    requires_second_argument = positional[1].default is inspect.Parameter.empty
    return requires_second_argument or module_type.__module__.startswith("torch.")


def _find_dtype_mismatch(network: nn.Module, inputs: Nested, error: Exception) -> str:
    """Return an explanation if ``error`` comes from inputs of another dtype than the weights; otherwise ""."""
    weight_dtypes = {parameter.dtype for parameter in network.parameters()}
    input_dtypes = {tensor.dtype for tensor in tensors_in(inputs)}
    if len(weight_dtypes) != 1 or len(input_dtypes) != 1:
        return ""

    weight_dtype = weight_dtypes.pop()
    input_dtype = input_dtypes.pop()
    if weight_dtype == input_dtype or "type" not in str(error).lower():
        return ""
    if "indices" in str(error):  # an embedding wants integers, whatever its weights are
        return ""
    return f"its inputs are {input_dtype}, but its weights are {weight_dtype}; convert the inputs in Task.inputs"


def compute_loss(task: BatchHooks, outputs: Nested, targets: Nested) -> Tensor:
    """Return a batch's loss. Raises OperatorError unless it is one number."""
    try:
        loss: object = task.loss(outputs, targets)
    except (RuntimeError, ValueError):
        logits = main_output(outputs)
        if isinstance(logits, Tensor) and logits.isnan().any():
            return logits.sum()  # NaN, like the losses that don't reject it
        raise

    if not isinstance(loss, Tensor):
        returned = type(loss).__name__
    elif loss.numel() != 1:
        returned = f"shape {tuple(loss.shape)}"
    else:
        return loss
    raise OperatorError(f"the task {task.name}: its loss returns {returned}; it must return the batch's mean, a tensor")


def ignores_all_targets(task: BatchHooks, outputs: Nested, targets: Nested) -> bool:
    """Return whether the loss is NaN only because it is a mean over nothing, as with ``ignore_index``.

    In that case it is finite for a batch that has the same samples and further ones with ordinary targets.
    """

    def is_finite_with(label: int) -> bool:
        extended_targets = map_tensors(functools.partial(_append_labels, label=label), targets)
        loss = task.loss(repeat_twice(outputs), extended_targets)
        return bool(loss.isfinite())

    try:
        with torch.no_grad():
            if not task.loss(outputs, targets).isnan():
                return False
            return is_finite_with(label=0) or is_finite_with(label=1)
    except Exception:  # a plug-in may raise anything for the made-up batch
        return False


def _append_labels(targets: Tensor, label: int) -> Tensor:
    """Return the targets, followed by as many targets again that all equal ``label``."""
    return torch.cat([targets, torch.full_like(targets, label)])
