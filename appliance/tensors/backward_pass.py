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
_ZERO_PADDING = 0


def compute_gradients(loss: Tensor, parameters: Sequence[Tensor]) -> Gradients:
    """Return each parameter's gradient, or None if the loss does not depend on it.

    Raises ValueError for a graph on whose backward pass PyTorch would crash.
    """
    nodes = _find_nodes(loss)
    _require_finite_grids(nodes)
    functions = _name_custom_functions(nodes)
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
    return _name_custom_functions(_find_nodes(loss))


def _name_custom_functions(nodes: set[Any]) -> set[str]:
    return {type(node).__name__ for node in nodes if isinstance(node, BackwardCFunction)}


def _require_finite_grids(nodes: set[Any]) -> None:
    """A crash would tell the other sites that a sample exists, and was drawn."""
    for node in nodes:
        if not type(node).__name__.startswith("GridSampler") or node._saved_padding_mode == _ZERO_PADDING:
            continue
        grid = node._saved_grid
        if grid.is_cpu and not grid.isfinite().all():
            raise ValueError("the grid of grid_sample is not finite")


def _find_nodes(loss: Tensor) -> set[Any]:
    pending: list[Any] = [loss.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [child for child, _ in node.next_functions]
    return seen
