"""Local optimizers: a lightweight built-in Adam, an adapter for ``torch.optim``, and the FedProx proximal term.

The built-in Adam calls the same kernel as ``torch.optim.Adam(fused=True)``, and tests check that both agree bit for
bit. It exists because creating a ``torch.optim`` optimizer imports the compiler (torch._dynamo, torch._inductor, sympy:
800 modules, 75 MB resident, over a second), which is too much for a trainer that runs in 400 MB.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

import torch
from torch import Tensor, nn

from appliance.tensors.backward_pass import Gradients

if TYPE_CHECKING:
    from torch.optim import Optimizer

DEFAULT_EPSILON = 1e-8


class LocalOptimizer(Protocol):
    """An optimizer that updates the parameters in place."""

    def step(self, gradients: Gradients, lr_factor: float = 1.0) -> None:
        """Perform one step, with the learning rate multiplied by ``lr_factor``."""

    def state_dict(self) -> dict[str, Tensor]:
        """Return the optimizer's state as named tensors."""

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load the ``state_dict`` of an identically configured optimizer."""


class Adam:
    """Adam (Kingma and Ba 2015) with betas 0.9 and 0.999, and decoupled weight decay (Loshchilov and Hutter 2019).

    ``input_l1`` applies the lasso's proximal step, soft thresholding, to the first parameter.

    The two moment estimates take twice the memory of the parameters.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        learning_rate: float,
        *,
        epsilon: float = DEFAULT_EPSILON,
        weight_decay: float = 0.0,
        input_l1: float = 0.0,
    ) -> None:
        # Detached tensors share the parameters' storage, and autograd does not record in-place updates to them.
        self._parameters = [parameter.detach() for parameter in parameters]
        self._exp_avgs = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._exp_avg_sqs = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._step_counts = [torch.zeros((), device=parameter.device) for parameter in self._parameters]
        self._learning_rate = learning_rate
        self._epsilon = epsilon
        self._weight_decay = weight_decay
        self._input_l1 = input_l1

    def state_dict(self) -> dict[str, Tensor]:
        """Return each parameter's step count (``count.N``) and moment estimates (``first.N``, ``second.N``)."""
        groups = {"count": self._step_counts, "first": self._exp_avgs, "second": self._exp_avg_sqs}
        state = {}
        for name, tensors in groups.items():
            for index, tensor in enumerate(tensors):
                state[f"{name}.{index}"] = tensor
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """See ``LocalOptimizer.load_state_dict``."""
        for name, tensor in self.state_dict().items():
            tensor.copy_(state[name])

    def step(self, gradients: Gradients, lr_factor: float = 1.0) -> None:
        """Perform one step. Parameters without a gradient, and their moments, are left unchanged."""
        # The CUDA kernel rejects mixed devices or dtypes in one call.
        groups: dict[tuple[torch.device, torch.dtype], dict[int, Tensor]] = {}
        for index, (parameter, gradient) in enumerate(zip(self._parameters, gradients, strict=True)):
            if gradient is not None:
                group = groups.setdefault((parameter.device, parameter.dtype), {})
                group[index] = gradient

        for group in groups.values():
            self._step_group(group, lr_factor)

        if self._input_l1 and gradients[0] is not None:
            weights = self._parameters[0]
            threshold = self._input_l1 * self._learning_rate * lr_factor
            weights.sub_(weights.clamp(-threshold, threshold))

    def _step_group(self, gradients: Mapping[int, Tensor], lr_factor: float) -> None:
        """Update parameters of one device and dtype. ``gradients`` are keyed by the parameter's index."""
        parameters = [self._parameters[index] for index in gradients]
        exp_avgs = [self._exp_avgs[index] for index in gradients]
        exp_avg_sqs = [self._exp_avg_sqs[index] for index in gradients]
        step_counts = [self._step_counts[index] for index in gradients]

        learning_rate = self._learning_rate * lr_factor
        if self._weight_decay:
            torch._foreach_mul_(parameters, 1 - learning_rate * self._weight_decay)

        torch._foreach_add_(step_counts, 1.0)
        torch._fused_adam_(
            parameters,
            list(gradients.values()),
            exp_avgs,
            exp_avg_sqs,
            [],  # max_exp_avg_sqs, which only AMSGrad uses
            step_counts,
            lr=learning_rate,
            beta1=0.9,
            beta2=0.999,
            weight_decay=0.0,
            eps=self._epsilon,
            amsgrad=False,
            maximize=False,
        )


class TorchOptimizer:
    """Adapts a task's ``torch.optim`` optimizer to ``LocalOptimizer``."""

    def __init__(self, optimizer: "Optimizer", parameters: Sequence[nn.Parameter]) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._base_lrs = [group["lr"] for group in optimizer.param_groups]

    def step(self, gradients: Gradients, lr_factor: float = 1.0) -> None:
        """See ``LocalOptimizer.step``."""
        for group, learning_rate in zip(self._optimizer.param_groups, self._base_lrs, strict=True):
            group["lr"] = learning_rate * lr_factor

        needs_sparse = isinstance(self._optimizer, torch.optim.SparseAdam)
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            if needs_sparse and gradient is not None:
                parameter.grad = gradient.to_sparse(sparse_dim=1)
            else:
                parameter.grad = gradient

        self._optimizer.step()
        self._optimizer.zero_grad(set_to_none=True)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the numeric and tensor entries of the optimizer's per-parameter state."""
        per_parameter = self._optimizer.state_dict()["state"]
        state = {}
        for index, entries in per_parameter.items():
            for name, value in entries.items():
                if isinstance(value, Tensor | int | float):
                    dtype = None if isinstance(value, Tensor) else torch.float64
                    state[f"{index}.{name}"] = torch.as_tensor(value, dtype=dtype)
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """See ``LocalOptimizer.load_state_dict``."""
        per_parameter: dict[int, dict[str, Tensor]] = {}
        for key, tensor in state.items():
            index, _, name = key.partition(".")
            entries = per_parameter.setdefault(int(index), {})
            entries[name] = tensor

        self._optimizer.load_state_dict({**self._optimizer.state_dict(), "state": per_parameter})


class ProximalTerm:
    """The proximal term of FedProx (Li et al. 2020, "Federated Optimization in Heterogeneous Networks", Algorithm 2).

    Each step minimizes the loss plus ``mu / 2 * ||w - base||^2``, whose gradient is ``mu * (w - base)``. With non-IID
    data, this keeps a site's weights close to the round's base model. Holds a copy of the weights unless ``mu`` is 0.
    """

    def __init__(self, parameters: Sequence[Tensor], mu: float) -> None:
        self._mu = mu
        self._parameters = [parameter.detach() for parameter in parameters]
        self._base: list[Tensor] = []
        if mu:
            self._base = [parameter.clone() for parameter in self._parameters]

    def add_to(self, gradients: Gradients) -> Gradients:
        """Return the gradients plus the proximal term's. Not in place, because two gradients may be the same tensor."""
        if not self._mu:
            return gradients

        deltas = torch._foreach_sub(self._parameters, self._base)
        totals: list[Tensor | None] = []
        for gradient, delta in zip(gradients, deltas, strict=True):
            if gradient is None:
                totals.append(None)
            else:
                totals.append(torch.add(gradient, delta, alpha=self._mu, out=delta))
        return totals
