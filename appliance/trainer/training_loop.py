"""The local training loop of one round, with a reproducible batch order."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from appliance.common.settings import Training
from appliance.trainer.checkpoint import StateView, TrainingState, restore_state, view_state
from appliance.trainer.optimizers import Adam, Gradients, LocalOptimizer, ProximalTerm, TorchOptimizer
from appliance.trainer.sample_datasets import Batch, split_indices
from appliance.trainer.shared_tensors import Network
from appliance.trainer.task import Task


class TrainingLoop:
    """Trains a network in place. Bit-reproducible given the same seed, data, base model, round and thread count.

    Attributes:
        num_batches: the number of mini-batches per epoch.
    """

    def __init__(self, task: Task, network: Network, settings: Training, round_: int) -> None:
        self._task = task
        self._network = network
        self._settings = settings
        self._round = round_
        self._device = network.parameters[0].device
        self.num_batches = len(_mini_batches(torch.arange(len(task.training)), settings.batch_size))
        custom_optimizer = task.optimizer(network.parameters, settings)
        self._optimizer: LocalOptimizer = (
            Adam(network.parameters, settings.learning_rate)
            if custom_optimizer is None
            else TorchOptimizer(custom_optimizer, network.parameters)
        )
        self._proximal = ProximalTerm(network.parameters, settings.proximal)
        self._position = 0, 0
        self._losses: list[Tensor] = []

    def run(self, resume: TrainingState | None = None) -> Iterator[tuple[int, float]]:
        """Train all epochs. After each mini-batch, yield the zero-based epoch and its completed fraction.

        A run that continues from ``resume`` gives the same bytes as an uninterrupted one.
        """
        start_epoch, skip = 0, 0
        if resume is not None:
            restore_state(resume, self._network, self._optimizer)
            start_epoch, skip = resume.epoch, resume.batches
            del resume  # three times the size of the model
        yield from self._run_from(start_epoch, skip)

    def _run_from(self, start_epoch: int, skip: int) -> Iterator[tuple[int, float]]:
        with flush_denormals():
            for epoch in range(start_epoch, self._settings.epochs):
                for done, (features, targets) in enumerate(self._batches(epoch, skip), start=skip + 1):
                    self._train_step(features, targets, (epoch + done / self.num_batches) / self._settings.epochs)
                    self._position = epoch, done
                    yield epoch, done / self.num_batches
                skip = 0

    @property
    def loss(self) -> float:
        """The loss of the last mini-batch."""
        return sum(loss.item() for loss in self._losses)

    def view(self) -> StateView:
        """Return the run's state, which is valid until the next mini-batch."""
        return view_state(self._network, self._optimizer, *self._position)

    def skip_to_last_batch(self) -> Iterator[tuple[int, float]]:
        """Like ``run``, but start at the last mini-batch of the first epoch."""
        return self._run_from(0, self.num_batches - 1)

    def _batches(self, epoch: int, skip: int) -> Iterator[Batch]:
        """Yield an epoch's shuffled mini-batches, omitting the first ``skip``."""
        seeds = self._settings.seed, self._round, epoch, self._task.shard
        order = torch.from_numpy(np.random.default_rng(seeds).permutation(len(self._task.training)))
        # Seeding per batch makes the network's randomness, such as dropout, reproducible even after resuming.
        seed = derive_seed(*seeds) + skip
        indices = _mini_batches(order, self._settings.batch_size)[skip:]
        for batch_seed, (features, targets) in enumerate(self._task.training.batches(indices, seed), start=seed):
            seed_all(batch_seed, self._device)
            yield features.to(self._device), targets.to(self._device)

    def _train_step(self, features: Tensor, targets: Tensor, fraction: float) -> None:
        task = self._task
        gradients = self._proximal.add_to(self._compute_gradients(features, targets))
        if task.largest_gradient is not None:
            gradients = _clip_grad_norm(gradients, task.largest_gradient)
        self._optimizer.step(gradients, task.schedule(self._round, fraction))

    def _compute_gradients(self, features: Tensor, targets: Tensor) -> Gradients:
        task, parameters = self._task, self._network.parameters
        accumulated: Gradients = [None] * len(parameters)
        self._losses = []
        for micro_features, micro_targets in _micro_batches(features, targets, task.parts):
            loss = task.loss(self._network.module(task.inputs(micro_features)), micro_targets)
            if len(micro_targets) < len(targets):
                loss = loss * (len(micro_targets) / len(targets))
            self._losses.append(loss.detach())
            # Not backward(): accumulating into ``.grad`` would cost an extra pass over memory.
            gradients = torch.autograd.grad(loss, parameters, allow_unused=True)
            accumulated = [_add_optional(*pair) for pair in zip(accumulated, gradients, strict=True)]
        return [_match_layout(*pair) for pair in zip(accumulated, parameters, strict=True)]


def _mini_batches(indices: Tensor, size: int) -> list[Tensor]:
    """Split indices into batches. A last batch of one is merged into the previous one, since BatchNorm needs two."""
    batches = split_indices(indices, size)
    if size > 1 and len(batches) > 1 and len(batches[-1]) == 1:
        batches[-2:] = [indices[-size - 1 :]]
    return batches


def _micro_batches(features: Tensor, targets: Tensor, count: int) -> Iterable[Batch]:
    return [(features, targets)] if count == 1 else zip(features.chunk(count), targets.chunk(count), strict=True)


def _add_optional(left: Tensor | None, right: Tensor | None) -> Tensor | None:
    return left if right is None else right if left is None else left + right


def _match_layout(gradient: Tensor | None, parameter: Tensor) -> Tensor | None:
    """Return the gradient in its parameter's memory layout, which the optimizers' kernels expect.

    Autograd returns other layouts for channels-last images, transposed weights and sums.
    """
    if gradient is None or (not gradient.is_sparse and gradient.stride() == parameter.stride()):
        return gradient
    return torch.zeros_like(parameter).add_(gradient)


def _clip_grad_norm(gradients: Gradients, max_norm: float) -> Gradients:
    """Return the gradients, clipped to a total L2 norm of ``max_norm``."""
    present = [gradient for gradient in gradients if gradient is not None]
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(present)))
    if norm <= max_norm:
        return gradients
    return [None if gradient is None else gradient * (max_norm / norm) for gradient in gradients]


def derive_seed(*entropy: int) -> int:
    """Derive one seed from several integers."""
    return int(np.random.SeedSequence(entropy).generate_state(1)[0])


def seed_all(seed: int, device: torch.device) -> None:
    """Seed PyTorch's random generators in this process."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed(seed)


@contextmanager
def flush_denormals() -> Iterator[None]:
    """Flush denormal floats (below 1e-38) to zero in this thread.

    Adam's moments for converged weights decay into that range, where x86 arithmetic is many times slower. On the digits
    dataset, epochs took three times as long after 130 epochs.
    """
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)
