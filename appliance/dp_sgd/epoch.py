"""One epoch of DP-SGD on a script's own model and optimizer, and on the samples that it makes of each privacy unit."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from appliance.dp_sgd.batch_norm import require_frozen_batch_norm
from appliance.dp_sgd.clipping import SampleClipper
from appliance.dp_sgd.noise import noisy_means
from appliance.dp_sgd.noise_alone import FailedUnits
from appliance.dp_sgd.samples import Sample
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.dp_sgd.slots import OUT_OF_MEMORY
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import Nested
from appliance.tensors.seeding import secret_seed, seeded

MakeSamples = Callable[[Any], Iterable[tuple[Any, Any]]]
"""Turns one unit's records into any number of ``(inputs, target)``."""


class EpochPlan(NamedTuple):
    """The numbers of an epoch. In a private study, none may reveal the true size of the dataset.

    Attributes:
        steps: the number of optimizer steps.
        rate: the Poisson sampling rate.
        rows: the noisy number of units. A step's sum is divided by ``rate * rows``.
        noise: the noise multiplier; 0 to clip only.
    """

    steps: int
    rate: float
    rows: int
    noise: float


class EpochOutcome(NamedTuple):
    """What has become of an epoch's units. Only the result of ``failed.check`` may leave the site.

    Attributes:
        drawn, used: how many units were drawn, and how many of those have given a gradient.
        samples, omitted: how many samples were attempted, and how many of those have failed.
        has_gradient: whether any step's sum of gradients has differed from 0.
    """

    drawn: int
    used: int
    samples: int
    omitted: int
    has_gradient: bool
    first_error: Exception | None
    failed: FailedUnits


class UnitReader:
    """Makes the samples of units, and undoes what each unit writes to ``modules``.

    Attributes:
        units, filled_units: how many units were read, and how many of those had a sample or an error.
        samples: how many samples and errors they have given.
    """

    def __init__(self, make_samples: MakeSamples, modules: Sequence[nn.Module] = ()) -> None:
        self._make_samples = make_samples
        self.snapshot = ModuleSnapshot(*modules)
        self.units = 0
        self.filled_units = 0
        self.samples = 0
        self.first_error: Exception | None = None

    def read(self, records: Any) -> Iterator[Sample | None]:
        """Yield batches of one sample, and None after an error. In a batch, one sample could change the others."""
        samples_before = self.samples
        try:
            for sample in self._make_samples(records):
                batch = _to_batch(sample)
                self.samples += 1
                yield batch
        except OUT_OF_MEMORY:
            raise
        except Exception as error:  # a user's code may raise anything
            self.first_error = self.first_error or error
            self.samples += 1
            yield None

        self.snapshot.restore()
        self.units += 1
        self.filled_units += self.samples > samples_before


def train_epoch(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    draw_batch: Callable[[], Iterable[Any]],
    reader: UnitReader,
    loss_fn: Callable[[Any, Any], Tensor],
    *,
    plan: EpochPlan,
    after_step: Callable[[], object] | None = None,
) -> EpochOutcome:
    """Take the plan's steps, also on empty batches. The global random generators are left as they were.

    Args:
        draw_batch: returns the records of each unit in a new Poisson batch.
        reader: must not have read a unit yet.

    Raises:
        OperatorError: a BatchNorm layer is not frozen.
    """

    def sample_loss(inputs: Nested, target: Nested) -> Tensor:
        return loss_fn(run_model(model, inputs), target)

    loss_owner = getattr(loss_fn, "__self__", None)  # of a bound method
    snapshot = ModuleSnapshot(model, loss_fn, loss_owner)
    batch_size = plan.rate * plan.rows
    clipper = SampleClipper(model, sample_loss, snapshot, batch_size=batch_size)
    parameters = clipper.parameters
    rng = SecureRandom()
    failed = FailedUnits(batch_size=batch_size, noise=plan.noise, rng=rng)
    used = 0
    has_gradient = False

    for _ in range(plan.steps):
        require_frozen_batch_norm(model)
        reader.snapshot.save()
        filled_before = reader.filled_units
        with seeded(secret_seed(), parameters[0].device), torch.enable_grad():
            totals, losses = clipper.clip_and_sum_units(map(reader.read, draw_batch()))
        snapshot.restore()  # a unit without samples may have written to the model
        failed.add_step(reader.filled_units - filled_before - len(losses))
        used += len(losses)
        has_gradient = has_gradient or any(total.any() for total in totals)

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

    return EpochOutcome(
        drawn=reader.units,
        used=used,
        samples=reader.samples,
        omitted=clipper.omitted,
        has_gradient=has_gradient,
        first_error=reader.first_error or clipper.first_error,
        failed=failed,
    )


def _to_batch(sample: Any) -> Sample:
    if not isinstance(sample, tuple | list) or len(sample) != 2:  # a tensor with two rows would unpack too
        raise TypeError(f"a sample is a {type(sample).__name__}; yield (inputs, target), or return a list of pairs")
    inputs, target = sample
    if isinstance(inputs, Mapping):  # such as a tokenizer's result
        inputs = dict(inputs)
    return _collate(inputs), _collate(target)


def _collate(value: Any) -> Any:
    if type(value) is Tensor and value.layout is torch.strided and not value.is_nested:
        return torch.stack([value])  # the same result, without the overhead
    return default_collate([value])


def run_model(model: nn.Module, inputs: Nested) -> Any:
    """Return the outputs. A dictionary becomes keyword arguments, if ``forward`` takes those."""
    if not isinstance(inputs, dict):
        return model(inputs)
    try:
        inspect.signature(model.forward).bind(**inputs)
    except (TypeError, ValueError):
        return model(inputs)
    return model(**inputs)


def _clear_gradients(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    model.zero_grad(set_to_none=True)
    optimizer.zero_grad(set_to_none=True)
