"""The gradients of a loss, also through reentrant gradient checkpoints."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

Gradients = Sequence[Tensor | None]
"""One gradient per parameter; None for a parameter that the batch did not use."""

_COMPILED = "CompiledFunctionBackward"
"""The node of ``torch.compile``. All parameters that it uses are its inputs."""


def compute_gradients(loss: Tensor, parameters: Sequence[Tensor]) -> Gradients:
    """Return each parameter's gradient, or None if the loss does not depend on it."""
    functions = find_custom_functions(loss)
    if all(function == _COMPILED for function in functions):
        # Unlike backward(), this skips the graphs of other tensors, such as a teacher's or precomputed features'.
        return torch.autograd.grad(loss, parameters, allow_unused=True)

    _clear_gradients(parameters)
    try:
        # Later batches may share the graph of precomputed tensors. A compiled backward pass can't retain its graph.
        torch.autograd.backward(loss, retain_graph=_COMPILED not in functions)
        return [parameter.grad for parameter in parameters]
    finally:
        _clear_gradients(parameters)


def _clear_gradients(parameters: Sequence[Tensor]) -> None:
    for parameter in parameters:
        parameter.grad = None


def find_custom_functions(loss: Tensor) -> set[str]:
    """Return the names of the graph's ``autograd.Function`` nodes, whose backward pass may reach further parameters."""
    pending: list[Any] = [loss.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [child for child, _ in node.next_functions]
    return {type(node).__name__ for node in seen if isinstance(node, BackwardCFunction)}
