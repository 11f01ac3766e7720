"""The local training loop of one round, with a reproducible batch order."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from appliance.common.settings import Training
from appliance.trainer.checkpoint import TrainingState, capture, restore
from appliance.trainer.optimizers import Adam, Gradients, LocalOptimizer, Proximal, TorchOptimizer
from appliance.trainer.samples import Batch, split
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
        self.batches = len(_mini_batches(torch.arange(len(task.training)), settings.batch_size))
        chosen = task.optimizer(network.parameters, settings)
        self._steps: LocalOptimizer = (
            Adam(network.parameters, settings.learning_rate)
            if chosen is None
            else TorchOptimizer(chosen, network.parameters)
        )
        self._pull = Proximal(network.parameters, settings.proximal)
        self._at = 0, 0
        self._losses: list[Tensor] = []

    def run(self, resume: TrainingState | None = None) -> Iterator[tuple[int, float]]:
        """Train all epochs. After each mini-batch, yield the zero-based epoch and its completed fraction.

        A run that continues from ``resume`` gives the same bytes as an uninterrupted one.
        """
        first, skip = 0, 0
        if resume is not None:
            restore(resume, self._network, self._steps)
            first, skip = resume.epoch, resume.batches
        with denormals_flushed():
            for epoch in range(first, self._settings.epochs):
                for done, (features, targets) in enumerate(self._batches(epoch, skip), start=skip + 1):
                    self._learn(features, targets, (epoch + done / self.batches) / self._settings.epochs)
                    self._at = epoch, done
                    yield epoch, done / self.batches
                skip = 0

    @property
    def loss(self) -> float:
        """The loss of the last mini-batch."""
        return sum(loss.item() for loss in self._losses)

    def capture(self) -> TrainingState:
        """Return a snapshot of the run. All tensors are copied."""
        return capture(self._network, self._steps, *self._at)

    def _batches(self, epoch: int, skip: int) -> Iterator[Batch]:
        """Yield an epoch's shuffled mini-batches, omitting the first ``skip``."""
        seeds = self._settings.seed, self._round, epoch, self._task.shard
        order = torch.from_numpy(np.random.default_rng(seeds).permutation(len(self._task.training)))
        # Seeding per batch makes the network's randomness, such as dropout, reproducible even after resuming.
        seed = seed_of(*seeds) + skip
        places = _mini_batches(order, self._settings.batch_size)[skip:]
        for number, (features, targets) in enumerate(self._task.training.batches(places, seed), start=seed):
            seed_all(number, self._device)
            yield features.to(self._device), targets.to(self._device)

    def _learn(self, features: Tensor, targets: Tensor, share: float) -> None:
        task = self._task
        gradients = self._pull.add_to(self._gradients(features, targets))
        if task.largest_gradient is not None:
            gradients = _shortened(gradients, task.largest_gradient)
        self._steps.step(gradients, task.schedule(self._round, share))

    def _gradients(self, features: Tensor, targets: Tensor) -> Gradients:
        task, parameters = self._task, self._network.parameters
        found: Gradients = [None] * len(parameters)
        self._losses = []
        for some, wanted in _parts(features, targets, task.parts):
            loss = task.loss(self._network.module(task.inputs(some)), wanted)
            if len(wanted) < len(targets):
                loss = loss * (len(wanted) / len(targets))
            self._losses.append(loss.detach())
            # Not backward(): accumulating into ``.grad`` would cost an extra pass over memory.
            gradients = torch.autograd.grad(loss, parameters, allow_unused=True)
            found = [_sum(*each) for each in zip(found, gradients, strict=True)]
        return [_laid_out(*each) for each in zip(found, parameters, strict=True)]


def _mini_batches(places: Tensor, size: int) -> list[Tensor]:
    """Split indices into batches. A last batch of one is merged into the previous one, since BatchNorm needs two."""
    batches = split(places, size)
    if size > 1 and len(batches) > 1 and len(batches[-1]) == 1:
        batches[-2:] = [places[-size - 1 :]]
    return batches


def _parts(features: Tensor, targets: Tensor, count: int) -> Iterable[Batch]:
    return [(features, targets)] if count == 1 else zip(features.chunk(count), targets.chunk(count), strict=True)


def _sum(one: Tensor | None, other: Tensor | None) -> Tensor | None:
    return one if other is None else other if one is None else one + other


def _laid_out(gradient: Tensor | None, parameter: Tensor) -> Tensor | None:
    """Return the gradient in its parameter's memory layout, which the optimizers' kernels expect.

    Autograd returns other layouts for channels-last images, transposed weights and sums.
    """
    if gradient is None or (not gradient.is_sparse and gradient.stride() == parameter.stride()):
        return gradient
    return torch.zeros_like(parameter).add_(gradient)


def _shortened(gradients: Gradients, most: float) -> Gradients:
    """Return the gradients, clipped to a total L2 norm of ``max_norm``."""
    found = [gradient for gradient in gradients if gradient is not None]
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(found)))
    if norm <= most:
        return gradients
    return [None if gradient is None else gradient * (most / norm) for gradient in gradients]


def seed_of(*what: int) -> int:
    """Derive one seed from several integers."""
    return int(np.random.SeedSequence(what).generate_state(1)[0])


def seed_all(seed: int, device: torch.device) -> None:
    """Seed PyTorch's random generators in this process."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed(seed)


@contextmanager
def denormals_flushed() -> Iterator[None]:
    """Flush denormal floats (below 1e-38) to zero in this thread.

    Adam's moments for converged weights decay into that range, where x86 arithmetic is many times slower. On the digits
    dataset, epochs took three times as long after 130 epochs.
    """
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)
