"""DP-SGD (Abadi et al. 2016, "Deep Learning with Differential Privacy", Algorithm 1), with per-sample clipping."""

import contextlib
import logging
import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from appliance.common.settings import Training
from appliance.trainer.forward_pass import compute_loss, run_network
from appliance.trainer.nested_tensors import Nested, batch_length, select, to_device
from appliance.trainer.optimizers import Gradients
from appliance.trainer.privacy.ledger import PrivacyAccount
from appliance.trainer.sample_checks import SampleChecker
from appliance.trainer.sample_datasets import Batch
from appliance.trainer.seeding import secret_seed, seed_each
from appliance.trainer.shared_tensors import Network
from appliance.trainer.task import Task
from appliance.trainer.training_loop import TrainingLoop

MAX_GRAD_NORM = 0.99
"""The clipping bound for per-sample gradients. The margin up to 1 absorbs rounding errors."""
_PROBE_SAMPLES = 4
"""The number of samples on which ghost clipping is checked against per-sample gradients."""

log = logging.getLogger(__name__)


class PerSampleClipper:
    """Clips each sample's gradient to an L2 norm of at most 1, with ghost clipping for linear layers.

    The general method runs one backward pass per sample, about ten times slower than a plain batch. If all trainable
    parameters are in linear layers, ghost clipping computes the per-sample norms from each layer's inputs and output
    gradients (Goodfellow 2015), and a second pass sums the clipped gradients. It is used only if its norms match those
    of the general method, which they don't with dropout.

    A bad sample contributes nothing. An error would tell the other sites that the sample exists and was drawn.
    """

    def __init__(self, task: Task, network: Network) -> None:
        self._task = task
        self._module = network.module
        self._parameters = network.parameters
        self._buffers = list(network.module.buffers())
        self._initial_buffers = [buffer.clone() for buffer in self._buffers]
        self._linear_layers = [layer for layer in network.module.modules() if isinstance(layer, nn.Linear)]
        self._use_ghost_clipping: bool | None = None
        self._checker = SampleChecker(task, network.parameters[0].device, network.module, is_training=True)
        self._has_warned = False

    def clip_and_sum(self, features: Nested, targets: Nested) -> tuple[list[Tensor], Tensor]:
        """Return the float32 sum of clipped gradients for each parameter, and the per-sample losses."""
        samples = _split((features, targets))
        if self._use_ghost_clipping is None and samples:
            self._use_ghost_clipping = self._supports_ghost_clipping(
                *select((features, targets), slice(_PROBE_SAMPLES))
            )
        if self._use_ghost_clipping and samples:
            with contextlib.suppress(Exception):  # the general method raises it again, unless a bad sample caused it
                norms, losses = self._ghost_norms(features, targets)
                if torch.isfinite(norms).all():
                    clipped = torch.autograd.grad((losses * _clip_factor(norms)).sum(), self._parameters)
                    return [gradient.float() for gradient in clipped], losses.detach()
        total = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in self._parameters]
        losses = torch.zeros(len(samples))
        for index, sample in enumerate(samples):
            gradients, losses[index] = self._sample_gradients(*sample)
            norm = _total_norm(gradients)
            if not self._has_warned and not torch.isfinite(norm):
                self._has_warned = True
                log.warning("training omits samples without a finite gradient; p2pfl-node check names bad samples")
            for accumulator, gradient in zip(total, gradients, strict=True):
                if gradient is not None and torch.isfinite(norm):  # one sample must not make the sum non-finite
                    accumulator.add_(gradient * _clip_factor(norm))
        return total, losses

    def _sample_gradients(self, features: Nested, target: Nested) -> tuple[Gradients, Tensor]:
        try:
            loss = compute_loss(self._task, run_network(self._task, self._module, features), target)
            gradients: Gradients = torch.autograd.grad(loss, self._parameters, allow_unused=True)
        except Exception:
            if not self._checker.find_defect((features, target)):
                raise
            return [None] * len(self._parameters), torch.tensor(math.nan)
        finally:
            for buffer, initial in zip(self._buffers, self._initial_buffers, strict=True):
                buffer.copy_(initial)  # running statistics would leak the sample
        return [None if gradient is None else gradient.to_dense() for gradient in gradients], loss.detach()

    def _supports_ghost_clipping(self, features: Nested, targets: Nested) -> bool:
        reference_norms = [_total_norm(self._sample_gradients(*sample)[0]) for sample in _split((features, targets))]
        if not all(map(torch.isfinite, reference_norms)):
            return False
        try:
            norms, _ = self._ghost_norms(features, targets)
        except (IndexError, KeyError, RuntimeError, TypeError, ValueError):  # unsupported layer or output shapes
            return False
        return torch.allclose(torch.stack(reference_norms), norms, rtol=1e-3, atol=1e-7)

    def _ghost_norms(self, features: Nested, targets: Nested) -> tuple[Tensor, Tensor]:
        """Return the per-sample gradient norms, and the per-sample losses with their autograd graph retained."""
        activations: list[Tensor] = []
        layer_outputs: list[Tensor] = []

        def record_layer(_: nn.Module, inputs: Any, output: Tensor) -> Tensor:
            activations.append(inputs[0].detach())
            layer_outputs.append(output)
            return output.clone()  # the next layer may modify it in place

        hooks = [layer.register_forward_hook(record_layer) for layer in self._linear_layers]
        try:
            outputs = run_network(self._task, self._module, features)
        finally:
            for hook in hooks:
                hook.remove()
        # The task's loss is a batch mean, possibly weighted, so a batch of one gives the per-sample loss.
        losses = torch.stack([self._task.loss(*sample) for sample in _split((outputs, targets))])
        backprops = torch.autograd.grad(losses.sum(), layer_outputs, retain_graph=True)
        squared_norms = [
            (inputs.square().sum(1) + (layer.bias is not None)) * backprop.square().sum(1)
            for layer, inputs, backprop in zip(self._linear_layers, activations, backprops, strict=True)
        ]
        return torch.stack(squared_norms).sum(0).sqrt(), losses


def _split(batch: Batch) -> list[Batch]:
    return [select(batch, slice(index, index + 1)) for index in range(batch_length(batch[1]))]


def _total_norm(gradients: Gradients) -> Tensor:
    """Return the L2 norm; NaN if there is no gradient."""
    norms = [torch.linalg.vector_norm(gradient.float()) for gradient in gradients if gradient is not None]
    if not norms:
        return torch.tensor(math.nan)
    norm: Tensor = torch.linalg.vector_norm(torch.stack(norms))
    return norm


def _clip_factor(norms: Tensor) -> Tensor:
    """Return the factors that clip gradients with these norms."""
    return MAX_GRAD_NORM / norms.detach().clamp(min=MAX_GRAD_NORM)


_MAX_ROUNDING_ERROR = 0.005
"""Bound on the L2 error from rounding the gradient sum to a fixed grid (see ``DpSgdLoop._add_noise``)."""


class DpSgdLoop(TrainingLoop):
    """The DP-SGD training loop. It is not reproducible: a resumed run draws fresh batches and noise."""

    def __init__(self, task: Task, network: Network, settings: Training, round_: int, account: PrivacyAccount) -> None:
        super().__init__(task, network, settings, round_)
        self._plan, self._rng = account.plan, account.rng
        self.num_batches = self._plan.steps // settings.epochs
        self._clipper = PerSampleClipper(task, network)
        self._grid_step = _MAX_ROUNDING_ERROR / math.sqrt(sum(parameter.numel() for parameter in network.parameters))

    def _batches(self, epoch: int, skip: int) -> Iterator[Batch]:  # noqa: ARG002 - all epochs are alike
        """Yield Poisson-sampled batches, which may be empty."""
        dataset, seed = self._task.training, secret_seed()
        sampled = [
            torch.from_numpy(self._rng.poisson_sample(len(dataset), self._plan.rate))
            for _ in range(skip, self.num_batches)
        ]
        # ``Rows`` can't load an empty batch, so load one sample and discard it.
        nonempty = (indices if len(indices) else torch.zeros(1, dtype=torch.int64) for indices in sampled)
        batches = seed_each(dataset.batches(nonempty, seed), seed, self._device)
        for indices, batch in zip(sampled, batches, strict=True):
            yield to_device(select(batch, slice(len(indices))), self._device)

    def _compute_gradients(self, features: Nested, targets: Nested) -> Gradients:
        totals, losses = self._clipper.clip_and_sum(features, targets)
        self._losses = [losses.mean()] if len(losses) else []
        return [
            self._add_noise(total, parameter) for total, parameter in zip(totals, self._network.parameters, strict=True)
        ]

    def _add_noise(self, total: Tensor, parameter: Tensor) -> Tensor:
        """Return the noisy mean gradient.

        Both the sum and the noise are rounded to a fixed grid, because the low-order bits of a floating-point result
        could otherwise reveal the sum without the noise (Mironov 2012).
        """
        noise = torch.from_numpy(self._rng.normal(total.numel())).mul_(self._plan.noise / self._grid_step).round_()
        units = (total.double() / self._grid_step).round_().add_(noise.view(total.shape).to(self._device))
        return torch.empty_like(parameter).copy_(units.mul_(self._grid_step / (self._plan.rate * self._plan.rows)))
