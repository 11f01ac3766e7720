"""DP-SGD (Abadi et al. 2016, "Deep Learning with Differential Privacy", Algorithm 1), with per-sample clipping."""

import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from appliance.common.settings import Training
from appliance.trainer.optimizers import Gradients
from appliance.trainer.privacy.ledger import Account
from appliance.trainer.samples import Batch
from appliance.trainer.shared_tensors import Network
from appliance.trainer.task import Task
from appliance.trainer.training_loop import TrainingLoop, seed_all, seed_of

LONGEST = 0.99
"""The clipping bound for per-sample gradients. The margin up to 1 absorbs rounding errors."""
_COMPARED = 4
"""The number of samples on which ghost clipping is checked against per-sample gradients."""


class PerSampleClipper:
    """Clips each sample's gradient to an L2 norm of at most 1, with ghost clipping for linear layers.

    The general method runs one backward pass per sample, about ten times slower than a plain batch. If all trainable
    parameters are in linear layers, ghost clipping computes the per-sample norms from each layer's inputs and output
    gradients (Goodfellow 2015), and a second pass sums the clipped gradients. It is used only if its norms match those
    of the general method, which they don't with dropout.
    """

    def __init__(self, task: Task, network: Network) -> None:
        self._task = task
        self._module = network.module
        self._parameters = network.parameters
        self._buffers = list(network.module.buffers())
        self._first = [buffer.clone() for buffer in self._buffers]
        self._linear = [layer for layer in network.module.modules() if isinstance(layer, nn.Linear)]
        self._is_quick: bool | None = None

    def sum(self, features: Tensor, targets: Tensor) -> tuple[list[Tensor], Tensor]:
        """Return the float32 sum of clipped gradients for each parameter, and the per-sample losses."""
        rows = [(features[place : place + 1], targets[place : place + 1]) for place in range(len(targets))]
        if self._is_quick is None and rows:
            self._is_quick = self._is_linear(features[:_COMPARED], targets[:_COMPARED])
        if self._is_quick and rows:
            lengths, losses = self._lengths(features, targets)
            if torch.isfinite(lengths).all():
                found = torch.autograd.grad((losses * _factor(lengths)).sum(), self._parameters)
                return [gradient.float() for gradient in found], losses.detach()
        total = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in self._parameters]
        losses = torch.zeros(len(rows))
        for place, row in enumerate(rows):
            gradients, losses[place] = self._single(*row)
            length = _length(gradients)
            for part, gradient in zip(total, gradients, strict=True):
                if gradient is not None and torch.isfinite(length):  # one sample must not make the sum non-finite
                    part.add_(gradient * _factor(length))
        return total, losses

    def _single(self, features: Tensor, target: Tensor) -> tuple[tuple[Tensor | None, ...], Tensor]:
        loss = self._task.loss(self._module(self._task.inputs(features)), target)
        gradients = torch.autograd.grad(loss, self._parameters, allow_unused=True)
        for buffer, first in zip(self._buffers, self._first, strict=True):
            buffer.copy_(first)  # running statistics would leak the sample
        return gradients, loss.detach()

    def _is_linear(self, features: Tensor, targets: Tensor) -> bool:
        single = [
            _length(self._single(features[place : place + 1], targets[place : place + 1])[0])
            for place in range(len(targets))
        ]
        try:
            lengths, _ = self._lengths(features, targets)
        except (IndexError, KeyError, RuntimeError, TypeError, ValueError):  # unsupported layer or output shapes
            return False
        return torch.allclose(torch.stack(single), lengths, rtol=1e-3, atol=1e-7)

    def _lengths(self, features: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return the per-sample gradient norms, and the per-sample losses with their autograd graph retained."""
        given: list[Tensor] = []
        returned: list[Tensor] = []

        def watch(_: nn.Module, inputs: Any, output: Tensor) -> Tensor:
            given.append(inputs[0].detach())
            returned.append(output)
            return output.clone()  # the next layer may modify it in place

        hooks = [layer.register_forward_hook(watch) for layer in self._linear]
        try:
            outputs = self._module(self._task.inputs(features))
        finally:
            for hook in hooks:
                hook.remove()
        # The task's loss is a batch mean, possibly weighted, so a batch of one gives the per-sample loss.
        losses = torch.stack(
            [self._task.loss(outputs[place : place + 1], targets[place : place + 1]) for place in range(len(targets))]
        )
        slopes = torch.autograd.grad(losses.sum(), returned, retain_graph=True)
        squares = [
            (inputs.square().sum(1) + (layer.bias is not None)) * slope.square().sum(1)
            for layer, inputs, slope in zip(self._linear, given, slopes, strict=True)
        ]
        return torch.stack(squares).sum(0).sqrt(), losses


def _length(gradients: tuple[Tensor | None, ...]) -> Tensor:
    found = [torch.linalg.vector_norm(gradient.float()) for gradient in gradients if gradient is not None]
    length: Tensor = torch.linalg.vector_norm(torch.stack(found))
    return length


def _factor(lengths: Tensor) -> Tensor:
    """Return the factors that clip gradients with these norms."""
    return LONGEST / lengths.detach().clamp(min=LONGEST)


_ROUNDING = 0.005
"""Bound on the L2 error that rounding adds to the gradient sum."""


class DpSgdLoop(TrainingLoop):
    """The DP-SGD training loop. It is not reproducible: a resumed run draws fresh batches and noise."""

    def __init__(self, task: Task, network: Network, settings: Training, round_: int, account: Account) -> None:
        super().__init__(task, network, settings, round_)
        self._plan, self._chance = account.plan, account.chance
        self.batches = self._plan.steps // settings.epochs
        self._shortened = PerSampleClipper(task, network)
        self._unit = _ROUNDING / math.sqrt(sum(parameter.numel() for parameter in network.parameters))

    def _batches(self, epoch: int, skip: int) -> Iterator[Batch]:
        """Yield Poisson-sampled batches, which may be empty."""
        rows, seed = self._task.training, seed_of(self._settings.seed, self._round, epoch, self._task.shard)
        chosen = [torch.from_numpy(self._chance.some(len(rows), self._plan.rate)) for _ in range(skip, self.batches)]
        # ``Rows`` can't load an empty batch, so load one sample and discard it.
        places = (some if len(some) else torch.zeros(1, dtype=torch.int64) for some in chosen)
        for some, (features, targets) in zip(chosen, rows.batches(places, seed + skip), strict=True):
            seed_all(seed + skip, self._device)
            skip += 1
            yield features[: len(some)].to(self._device), targets[: len(some)].to(self._device)

    def _gradients(self, features: Tensor, targets: Tensor) -> Gradients:
        totals, losses = self._shortened.sum(features, targets)
        self._losses = [losses.mean()] if len(losses) else []
        return [
            self._with_noise(total, parameter)
            for total, parameter in zip(totals, self._network.parameters, strict=True)
        ]

    def _with_noise(self, total: Tensor, parameter: Tensor) -> Tensor:
        """Return the noisy mean gradient.

        Both the sum and the noise are rounded to a fixed grid, because the low-order bits of floats could otherwise
        separate the two (Mironov 2012).
        """
        noise = torch.from_numpy(self._chance.normal(total.numel())).mul_(self._plan.noise / self._unit).round_()
        units = (total.double() / self._unit).round_().add_(noise.view(total.shape).to(self._device))
        return torch.empty_like(parameter).copy_(units.mul_(self._unit / (self._plan.rate * self._plan.rows)))
