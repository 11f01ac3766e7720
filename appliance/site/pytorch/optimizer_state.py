"""The state that an optimizer's own state dict lacks: parameters outside the model, and accumulated gradients."""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from appliance.site.step_listeners import listening_to_steps


def find_outside_parameters(keep: Sequence[Any], inside: Iterable[Tensor]) -> list[Tensor]:
    """Return the parameters that the optimizers in ``keep`` train, except those of ``inside``."""
    known = {id(parameter) for parameter in inside}
    outside = {}
    for each in keep:
        for parameter in parameters_of(each):
            if parameter.requires_grad and id(parameter) not in known:
                outside[id(parameter)] = parameter
    return list(outside.values())


class PendingGradients:
    """The gradients that a loop has accumulated since its last optimizer step, as an object to keep.

    A loop that steps after every fourth batch carries the gradients of an epoch's last batches into the next round.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._applied: dict[int, tuple[Tensor, Tensor, int]] = {}
        """For each optimizer, one parameter, with the gradient of its latest step and that gradient's version."""

    def watching(self) -> contextlib.AbstractContextManager[None]:
        """Observe the optimizers' steps, so that gradients which they have applied need not be stored."""
        return listening_to_steps(self._on_step)

    def unapplied(self) -> list[Tensor]:
        """Return the parameters whose gradients a later step may use."""
        return [self._parameters[index] for index in self.state_dict()]

    def state_dict(self) -> dict[int, Tensor]:
        if self._applied and all(_is_unchanged(*sample) for sample in self._applied.values()):
            return {}

        gradients = {}
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is not None and parameter.grad.layout is torch.strided:
                gradients[index] = parameter.grad
        return gradients

    def load_state_dict(self, gradients: dict[int, Tensor]) -> None:
        """Work in place, because a CUDA graph or ``DistributedDataParallel`` may hold a gradient's address."""
        self._applied.clear()
        for index, parameter in enumerate(self._parameters):
            if index in gradients and parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            if parameter.grad is None:
                continue

            if index in gradients:
                parameter.grad.detach().copy_(gradients[index])
            else:
                parameter.grad.detach().zero_()

    def _on_step(self, optimizer: Optimizer) -> None:
        for parameter in reversed(optimizer.param_groups[-1]["params"]):
            if parameter.grad is not None:
                self._applied[id(optimizer)] = parameter, parameter.grad, parameter.grad._version
                return


def _is_unchanged(parameter: Tensor, gradient: Tensor, version: int) -> bool:
    return parameter.grad is None or (parameter.grad is gradient and gradient._version == version)


def parameters_of(optimizer: object) -> Iterator[Tensor]:
    for group in getattr(optimizer, "param_groups", ()):
        yield from group["params"]
