"""The gradients of a loss, also through reentrant gradient checkpoints."""

import contextlib
import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

Gradients = Sequence[Tensor | None]
"""One gradient per parameter; None for a parameter that the batch did not use."""

_COMPILED = "CompiledFunctionBackward"
"""The node of ``torch.compile``. All parameters that it uses are its inputs."""
_BILINEAR = 0
_ZERO_PADDING = 0
_MAX_COORDINATE = 1e30
"""Times an image's size, it still fits in a float32."""


def compute_gradients(loss: Tensor, parameters: Sequence[Tensor]) -> Gradients:
    """Return each parameter's gradient, or None if the loss does not depend on it.

    Raises ValueError for a grid of ``grid_sample`` that is huge or not finite, on which PyTorch can crash.
    """
    nodes = _find_nodes(loss)
    with contextlib.ExitStack() as hooks:
        for node in filter(_may_crash, nodes):
            hooks.enter_context(node.register_prehook(functools.partial(_require_bounded_grid, node)))
        return _backpropagate(loss, parameters, _name_custom_functions(nodes))


def _backpropagate(loss: Tensor, parameters: Sequence[Tensor], functions: set[str]) -> Gradients:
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


def _may_crash(node: Any) -> bool:
    if type(node).__name__ != "GridSampler2DBackward0":
        return False
    is_affected = node._saved_interpolation_mode == _BILINEAR and node._saved_padding_mode != _ZERO_PADDING
    return bool(is_affected and not _has_hooks(node._raw_saved_grid))


def _has_hooks(saved: Any) -> bool:
    """Return whether a saved tensor has hooks, as in a checkpoint. Then only the backward pass may read it."""
    if hasattr(saved, "unpack_hook"):
        return saved.unpack_hook is not None

    try:  # PyTorch 2.5 shows it only by refusing further hooks
        saved.register_hooks(Tensor.detach, lambda tensor: tensor)
    except RuntimeError:
        return True
    return False


def _require_bounded_grid(node: Any, _: object) -> None:
    """In private training, a crash would tell the other sites that a sample exists, and was drawn."""
    grid = node._saved_grid
    if grid.is_cpu and not (grid.float().abs() < _MAX_COORDINATE).all():
        raise ValueError("the grid of grid_sample is huge or not finite")


def _find_nodes(loss: Tensor) -> set[Any]:
    pending: list[Any] = [loss.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [child for child, _ in node.next_functions]
    return seen
