"""Optimizers: the product's own Adam, or any optimizer of ``torch.optim``.

``torch.optim.Adam(fused=True)`` calls the same kernel as this Adam; the tests hold the two together bit for bit. But
the first optimizer made from ``torch.optim`` imports the compiler (torch._dynamo, torch._inductor, sympy: 800 modules,
75 MB resident, over a second). That is too much for a trainer that runs in 400 MB.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from torch.optim import Optimizer

Gradients = Sequence[Tensor | None]
"""One for each parameter; None if the batch did not use the parameter."""


class LocalOptimizer(Protocol):
    """An optimizer: changes the parameters in place."""

    def step(self, gradients: Gradients, rate: float = 1.0) -> None:
        """Take a step; ``rate``: a factor for the learning rate."""

    def state(self) -> dict[str, Tensor]:
        """Return everything that the optimizer keeps from step to step, by name."""

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Continue from a state that ``state`` returned, for an optimizer made in the same way."""


class Adam:
    """Kingma and Ba 2015, with the paper's settings: beta 0.9 and 0.999, epsilon 1e-8, no weight decay.

    Memory: two moments, so twice the parameters' bytes.
    """

    def __init__(self, parameters: Sequence[Tensor], learning_rate: float) -> None:
        # Detached tensors share the parameters' memory and may be changed in place without leaving a trace in autograd.
        self._parameters = [parameter.detach() for parameter in parameters]
        self._first = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._second = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._counts = [torch.zeros((), device=parameter.device) for parameter in self._parameters]
        self._learning_rate = learning_rate

    def state(self) -> dict[str, Tensor]:
        """As ``LocalOptimizer.state``: each parameter's step count (``count.N``) and moments (``first.N``, ``second.N``)."""
        all_ = {"count": self._counts, "first": self._first, "second": self._second}
        return {f"{name}.{number}": tensor for name, kept in all_.items() for number, tensor in enumerate(kept)}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """As ``LocalOptimizer.restore``."""
        for name, tensor in self.state().items():
            tensor.copy_(state[name])

    def step(self, gradients: Gradients, rate: float = 1.0) -> None:
        """As ``LocalOptimizer.step``. A parameter without a gradient stays as it is, and so do its moments."""
        # CUDA's kernel refuses tensors of several devices or dtypes in one call.
        groups: dict[tuple[torch.device, torch.dtype], dict[int, Tensor]] = {}
        for place, (parameter, gradient) in enumerate(zip(self._parameters, gradients, strict=True)):
            if gradient is not None:
                groups.setdefault((parameter.device, parameter.dtype), {})[place] = gradient
        for group in groups.values():
            self._step(group, rate)

    def _step(self, gradients: Mapping[int, Tensor], rate: float) -> None:
        parameters, first, second, counts = (
            [kept[place] for place in gradients] for kept in (self._parameters, self._first, self._second, self._counts)
        )
        torch._foreach_add_(counts, 1.0)
        torch._fused_adam_(
            parameters,
            list(gradients.values()),
            first,
            second,
            [],
            counts,
            lr=self._learning_rate * rate,
            beta1=0.9,
            beta2=0.999,
            weight_decay=0.0,
            eps=1e-8,
            amsgrad=False,
            maximize=False,
        )


class TorchOptimizer:
    """An optimizer of ``torch.optim``, as a task has made it."""

    def __init__(self, optimizer: "Optimizer", parameters: Sequence[nn.Parameter]) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._rates = [group["lr"] for group in optimizer.param_groups]

    def step(self, gradients: Gradients, rate: float = 1.0) -> None:
        """As ``LocalOptimizer.step``."""
        for group, learning_rate in zip(self._optimizer.param_groups, self._rates, strict=True):
            group["lr"] = learning_rate * rate
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = gradient
        self._optimizer.step()
        self._optimizer.zero_grad(set_to_none=True)

    def state(self) -> dict[str, Tensor]:
        """As ``LocalOptimizer.state``: all numbers and tensors that the optimizer keeps for each parameter."""
        found = self._optimizer.state_dict()["state"]
        return {
            f"{number}.{name}": torch.as_tensor(value, dtype=None if isinstance(value, Tensor) else torch.float64)
            for number, kept in found.items()
            for name, value in kept.items()
            if isinstance(value, Tensor | int | float)
        }

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """As ``LocalOptimizer.restore``."""
        kept: dict[int, dict[str, Any]] = {}
        for place, tensor in state.items():
            number, _, name = place.partition(".")
            kept.setdefault(int(number), {})[name] = tensor
        self._optimizer.load_state_dict({**self._optimizer.state_dict(), "state": kept})


# FedProx (Li et al. 2020, "Federated Optimization in Heterogeneous Networks", Algorithm 2), on the site's side.
#
# Each step minimises the loss plus ``mu / 2 * ||w - base||^2``, whose gradient is ``mu * (w - base)``. If the sites' rows
# differ, this keeps a site's model near the base in each round.


class Proximal:
    """Pulls the weights back to those that the training began with. Needs a copy of them, unless ``mu`` is 0."""

    def __init__(self, parameters: Sequence[Tensor], mu: float) -> None:
        self._mu = mu
        self._parameters = [parameter.detach() for parameter in parameters]
        self._base = [parameter.clone() for parameter in self._parameters] if mu else []

    def add_to(self, gradients: Gradients) -> Gradients:
        """Return new gradients with the pull added. Changes none in place: two gradients may be one tensor."""
        if not self._mu:
            return gradients
        moved = torch._foreach_sub(self._parameters, self._base)
        return [
            None if gradient is None else torch.add(gradient, pull, alpha=self._mu, out=pull)
            for gradient, pull in zip(gradients, moved, strict=True)
        ]
