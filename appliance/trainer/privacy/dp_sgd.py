"""The sum of a batch's gradients, to which each row adds a length of 1 at most."""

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
"""The most length of a row's gradient. The rest up to 1 is for rounding errors."""
_COMPARED = 4
"""Rows with which the quick way is tried."""


class PerSampleClipper:
    """Shortens the gradient of each row on its own.

    For any network, this works row by row, which takes some ten times as long as a plain batch. If all trained
    parameters belong to linear layers, there is a quick way: the length of each row's gradient follows from a layer's
    inputs and the gradients of its outputs (Goodfellow 2015), and a second pass adds up the shortened gradients. The
    quick way is used if it gives the same lengths as single rows. With dropout they differ.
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
        """Return the sum for each parameter, float32, and the loss of each row."""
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
                if gradient is not None and torch.isfinite(length):  # no single row may spoil the sum
                    part.add_(gradient * _factor(length))
        return total, losses

    def _single(self, features: Tensor, target: Tensor) -> tuple[tuple[Tensor | None, ...], Tensor]:
        loss = self._task.loss(self._module(self._task.inputs(features)), target)
        gradients = torch.autograd.grad(loss, self._parameters, allow_unused=True)
        for buffer, first in zip(self._buffers, self._first, strict=True):
            buffer.copy_(first)  # statistics that a network keeps of its rows would reveal them
        return gradients, loss.detach()

    def _is_linear(self, features: Tensor, targets: Tensor) -> bool:
        single = [
            _length(self._single(features[place : place + 1], targets[place : place + 1])[0])
            for place in range(len(targets))
        ]
        try:
            lengths, _ = self._lengths(features, targets)
        except (IndexError, KeyError, RuntimeError, TypeError, ValueError):  # its layers or outputs have other shapes
            return False
        return torch.allclose(torch.stack(single), lengths, rtol=1e-3, atol=1e-7)

    def _lengths(self, features: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return the length of each row's gradient, and the losses, from which autograd can go on."""
        given: list[Tensor] = []
        returned: list[Tensor] = []

        def watch(_: nn.Module, inputs: Any, output: Tensor) -> Tensor:
            given.append(inputs[0].detach())
            returned.append(output)
            return output.clone()  # the next layer may write into it

        hooks = [layer.register_forward_hook(watch) for layer in self._linear]
        try:
            outputs = self._module(self._task.inputs(features))
        finally:
            for hook in hooks:
                hook.remove()
        # The task's loss is the mean of a batch, perhaps weighted. For a batch of one row, it is that row's loss.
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
    """Return the factors that shorten gradients of these lengths."""
    return LONGEST / lengths.detach().clamp(min=LONGEST)


# DP-SGD (Abadi et al. 2016, "Deep Learning with Differential Privacy", Algorithm 1) in place of plain mini-batches.


_ROUNDING = 0.005
"""By how much rounding can change the length of the sum of all rows."""


class DpSgdLoop(TrainingLoop):
    """Trains with a plan's noise. It is not reproducible: after a break, all further steps have fresh noise."""

    def __init__(self, task: Task, network: Network, settings: Training, round_: int, account: Account) -> None:
        super().__init__(task, network, settings, round_)
        self._plan, self._chance = account.plan, account.chance
        self.batches = self._plan.steps // settings.epochs
        self._shortened = PerSampleClipper(task, network)
        self._unit = _ROUNDING / math.sqrt(sum(parameter.numel() for parameter in network.parameters))

    def _batches(self, epoch: int, skip: int) -> Iterator[Batch]:
        """Yield batches of randomly chosen rows; a batch may be empty."""
        rows, seed = self._task.training, seed_of(self._settings.seed, self._round, epoch, self._task.shard)
        chosen = [torch.from_numpy(self._chance.some(len(rows), self._plan.rate)) for _ in range(skip, self.batches)]
        # ``Rows`` can't read an empty batch, so one row is read, and then left out.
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
        """Return the noisy mean.

        Both the sum and the noise are multiples of a small unit: the last digits of floats could tell them apart
        (Mironov 2012).
        """
        noise = torch.from_numpy(self._chance.normal(total.numel())).mul_(self._plan.noise / self._unit).round_()
        units = (total.double() / self._unit).round_().add_(noise.view(total.shape).to(self._device))
        return torch.empty_like(parameter).copy_(units.mul_(self._unit / (self._plan.rate * self._plan.rows)))
