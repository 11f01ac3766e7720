"""One epoch of DP-SGD on a script's own model, dataset and optimizer."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from appliance.dp_sgd.batch_norm import require_frozen_batch_norm
from appliance.dp_sgd.clipping import OUT_OF_MEMORY, SampleClipper
from appliance.dp_sgd.noise import noisy_means
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.dp_sgd.vectorized import Sample
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import Nested
from appliance.tensors.seeding import secret_seed, seeded


class EpochPlan(NamedTuple):
    """The numbers of an epoch. In a private study, none may reveal the true size of the dataset.

    Attributes:
        steps: the number of optimizer steps.
        rate: the Poisson sampling rate.
        rows: the noisy size of the dataset. A step's sum is divided by ``rate * rows``.
        noise: the noise multiplier; 0 to clip only.
    """

    steps: int
    rate: float
    rows: int
    noise: float


class Omissions(NamedTuple):
    """How many of an epoch's drawn samples were used and omitted, and why. This must stay at the site."""

    used: int
    omitted: int
    first_error: Exception | None


def train_epoch(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    dataset: Any,
    loss_fn: Callable[[Any, Any], Tensor],
    plan: EpochPlan,
    *,
    raise_errors: bool = False,
    after_step: Callable[[], object] | None = None,
) -> Omissions:
    """Take the plan's steps, also on empty batches. The global random generators are left as they were.

    Args:
        dataset: has a length, and ``dataset[index]`` is ``(inputs, target)``.
        raise_errors: whether to raise a sample's exception instead of omitting the sample, which is not private.

    Raises:
        OperatorError: a BatchNorm layer is not frozen.
    """

    def sample_loss(inputs: Nested, target: Nested) -> Tensor:
        return loss_fn(model(inputs), target)

    loss_owner = getattr(loss_fn, "__self__", None)  # of a bound method
    snapshot = ModuleSnapshot(model, loss_fn, loss_owner)
    batch_size = plan.rate * plan.rows
    clipper = SampleClipper(model, sample_loss, snapshot, batch_size=batch_size, raise_errors=raise_errors)
    parameters = clipper.parameters
    reader = _SampleReader(dataset, raise_errors=raise_errors)
    rng = SecureRandom()
    used = 0

    for _ in range(plan.steps):
        require_frozen_batch_norm(model)
        indices = rng.poisson_sample(len(dataset), plan.rate)
        with seeded(secret_seed(), parameters[0].device), torch.enable_grad():
            samples = map(reader.read, indices.tolist())
            totals, losses = clipper.clip_and_sum_samples(samples)
        used += len(losses)

        # Also for unused parameters: without a gradient, an optimizer skips momentum, which would reveal their use.
        means = noisy_means(totals, parameters, plan.noise, batch_size, rng)
        _clear_gradients(model, optimizer)
        for parameter, mean in zip(parameters, means, strict=True):
            parameter.grad = mean
        try:
            optimizer.step()
        finally:
            _clear_gradients(model, optimizer)

        if after_step is not None:
            after_step()

    return Omissions(used=used, omitted=clipper.omitted, first_error=reader.first_error or clipper.first_error)


def _clear_gradients(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    model.zero_grad(set_to_none=True)
    optimizer.zero_grad(set_to_none=True)


class _SampleReader:
    """Reads each sample alone: in a batch, one could change the dtype of the others, or make them unreadable."""

    def __init__(self, dataset: Any, *, raise_errors: bool) -> None:
        self._dataset = dataset
        self._raise_errors = raise_errors
        self.first_error: Exception | None = None

    def read(self, index: int) -> Sample | None:
        """Return a batch of one sample, or None if the sample is unreadable."""
        try:
            inputs, target = self._dataset[index]
            return default_collate([inputs]), default_collate([target])
        except Exception as error:  # a user's code may raise anything
            if self._raise_errors or isinstance(error, OUT_OF_MEMORY):
                raise
            if self.first_error is None:
                self.first_error = error
            return None
