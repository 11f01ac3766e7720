"""The gradients of a loss, also through reentrant gradient checkpoints."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from appliance.trainer.optimizers import Gradients


def compute_gradients(loss: Tensor, parameters: Sequence[Tensor]) -> Gradients:
    """Return each parameter's gradient, or None if the loss does not depend on it."""
    if not _has_custom_function(loss):
        # Unlike backward(), this skips the graphs of other tensors, such as a teacher's or precomputed features'.
        return torch.autograd.grad(loss, parameters, allow_unused=True)
    _clear_gradients(parameters)
    try:
        torch.autograd.backward(loss, retain_graph=True)  # later batches may share the graph of precomputed tensors
        return [parameter.grad for parameter in parameters]
    finally:
        _clear_gradients(parameters)


def _clear_gradients(parameters: Sequence[Tensor]) -> None:
    for parameter in parameters:
        parameter.grad = None


def _has_custom_function(loss: Tensor) -> bool:
    """Return whether the graph has an ``autograd.Function``, whose own backward pass may reach further parameters."""
    pending: list[Any] = [loss.grad_fn]
    seen = {None}
    while pending:
        if (node := pending.pop()) not in seen:
            if isinstance(node, BackwardCFunction):
                return True
            seen.add(node)
            pending += [child for child, _ in node.next_functions]
    return False
