"""Per-sample gradient clipping."""

import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.dp_sgd.book_keeping import BookKeeper, Plan
from appliance.dp_sgd.sample_gradients import SampleGradients, join, l2_norm
from appliance.dp_sgd.samples import Sample, SampleLoss, find_signature, stack
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.dp_sgd.slots import OUT_OF_MEMORY, draw_chunks
from appliance.tensors.backward_pass import Gradients, compute_gradients
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import batch_length, map_tensors, to_device

MAX_GRAD_NORM = 0.99
"""The clipping bound for per-sample gradients. The margin up to 1 absorbs rounding errors."""

_MAX_JOINED_ELEMENTS = 2**19
"""Small chunks are clipped together, which saves calls."""


@dataclass(slots=True)
class _Group:
    """The samples of one signature that wait for their chunks."""

    plan: Plan
    samples: list[Sample] = field(default_factory=list)


class SampleClipper:
    """Clips each privacy unit's gradient to an L2 norm of at most 1. Each sample starts from the same model state.

    A sample that fails contributes nothing. An error would tell the other sites that it exists and was drawn.

    Attributes:
        parameters: the trainable parameters. Tied parameters appear once.
        with_gradient: the indices of the parameters to which a sample has contributed.
        omitted: how often a sample has failed.
        first_error: the first exception of a sample, if any. It must stay at the site.
    """

    def __init__(
        self,
        model: nn.Module,
        sample_loss: SampleLoss,
        snapshot: ModuleSnapshot,
        *,
        batch_size: float = 1,
        raise_errors: bool = False,
        rng: SecureRandom | None = None,
    ) -> None:
        """Prepare to clip the gradients of ``sample_loss``.

        Args:
            snapshot: covers all that ``sample_loss`` may write to.
            batch_size: the expected size, which must be public. In small batches, each sample runs alone.
            raise_errors: whether to raise a sample's exception, which is not private.
            rng: draws the samples' slots.
        """
        self._sample_loss = sample_loss
        self._snapshot = snapshot
        self._raise_errors = raise_errors
        self._rng = rng or SecureRandom()
        self.parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        require_one_device(model)
        self.with_gradient: set[int] = set()
        self.omitted = 0
        self.first_error: Exception | None = None
        self._book_keeper = BookKeeper(model, sample_loss, snapshot, batch_size)

    def clip_and_sum_samples(self, samples: Iterable[Sample | None]) -> tuple[list[Tensor], Tensor]:
        """Return the float32 sum of clipped gradients for each parameter, and the loss of each summed sample.

        Each sample is a unit of its own. None stands for an unreadable sample.
        """
        return self.clip_and_sum_units([sample] for sample in samples)

    def clip_and_sum_units(
        self, units: Iterable[Iterable[Sample | None]], *, weight: float = 1.0
    ) -> tuple[list[Tensor], Tensor]:
        """Return the float32 sum of the units' clipped gradients, and the mean loss of each unit that has contributed.

        A unit's gradient is the sum of its samples' clipped gradients, times ``weight``, which is public and at most 1.
        A mean would give a sample less weight if its unit has many, which may depend on the label.
        """
        totals = self._zeros()
        losses: list[Tensor] = []
        self._snapshot.save()

        # Probed again in each step: a kept result would depend on the step in which a signature was first drawn.
        groups: dict[Hashable, _Group | None] = {}
        for unit in units:
            samples = self._readable(unit)
            first_two = list(itertools.islice(samples, 2))
            if len(first_two) != 1:
                losses += self._add_unit(totals, itertools.chain(first_two, samples), MAX_GRAD_NORM / weight)
                continue

            (sample,) = first_two
            group = self._find_group(groups, sample)
            if group is None:
                losses += self._add_sample(totals, sample)
            else:
                group.samples.append(sample)

        for group in groups.values():
            if group is not None:
                losses += self._add_stack(totals, group.plan, stack(group.samples))

        if weight != 1:
            for total in totals:
                total.mul_(weight)
        if not losses:
            return totals, torch.zeros(0)
        return totals, torch.stack(losses)

    def _zeros(self) -> list[Tensor]:
        return [torch.zeros_like(parameter, dtype=torch.float32) for parameter in self.parameters]

    def _readable(self, samples: Iterable[Sample | None]) -> Iterator[Sample]:
        for sample in samples:
            if sample is None:
                self._omit()
            else:
                yield sample

    def _add_unit(self, totals: list[Tensor], samples: Iterable[Sample], max_norm: float) -> list[Tensor]:
        """Add the clipped sum of a unit's gradients to ``totals``. Return its mean loss, or nothing if it has none."""
        sums = self._zeros()
        losses: list[Tensor] = []
        for sample in samples:
            losses += self._add_sample(sums, sample)
        if not losses:
            return []

        norm = l2_norm(torch.stack([l2_norm(each) for each in sums])).item()
        factor = max_norm / max(norm, max_norm)
        for total, unit_sum in zip(totals, sums, strict=True):
            total.add_(unit_sum, alpha=factor)
        return [torch.stack(losses).mean()]

    def _find_group(self, groups: dict[Hashable, _Group | None], sample: Sample) -> _Group | None:
        """Return the group for a sample's signature, or None if such samples run alone."""
        signature = find_signature(sample)
        if signature is None:
            return None

        if signature not in groups:
            try:
                plan = self._book_keeper.plan(sample)
            except OUT_OF_MEMORY:
                raise
            except Exception:  # vmap does not support the model, or the model rejects the synthetic values
                plan = None
            groups[signature] = None if plan is None else _Group(plan)
        return groups[signature]

    def _add_stack(self, totals: list[Tensor], plan: Plan, samples: Sample) -> list[Tensor]:
        """Add the clipped gradients of stacked samples to ``totals``. Return the losses of those not omitted."""
        losses: list[Tensor] = []

        def on_failure(index: int, _: Exception) -> None:
            """Alone, the model may handle the error. Only the sample and its slot have decided that it gets here."""
            sample = map_tensors(lambda stacked: stacked[index], samples)
            losses.extend(self._add_sample(totals, sample))

        for gradients in self._compute_stack(plan, samples, on_failure, _MAX_JOINED_ELEMENTS):
            finite, _, factors = self._clip(gradients)
            finite.add_to(totals, factors)
            losses.extend(finite.losses)
        return losses

    def _compute_stack(
        self, plan: Plan, samples: Sample, on_failure: Callable[[int, Exception], None], max_elements: float
    ) -> Iterator[SampleGradients]:
        """Yield the gradients of stacked samples, whenever those of the latest chunks exceed ``max_elements``."""
        parts: list[SampleGradients] = []
        elements = 0
        for chunk in draw_chunks(batch_length(samples), plan.size, self._rng):
            for part in self._book_keeper.compute(plan, samples, chunk, on_failure):
                if parts and _layout(part) != _layout(parts[0]):  # a model's own generator may choose layers
                    yield join(parts)
                    parts = []
                parts.append(part)
                elements += sum(tensor.numel() for tensor in (*part.rows.values(), *part.inputs.values()))
            if elements > max_elements:
                yield join(parts)
                parts = []
                elements = 0
        if parts:
            yield join(parts)

    def _clip(self, gradients: SampleGradients) -> tuple[SampleGradients, Tensor, Tensor]:
        """Return the finite gradients, their norms, and the factors that clip them."""
        parameter_norms = gradients.parameter_norms()
        loss_norms = torch.stack([l2_norm(torch.stack(list(each.values())), dim=0) for each in parameter_norms])
        norms = loss_norms[0]
        clipped_norms = loss_norms.amax(dim=0)
        is_finite = clipped_norms.isfinite()
        omitted = len(norms) - int(is_finite.sum())
        for _ in range(omitted):
            self._omit()

        if omitted:
            gradients = gradients.select(is_finite)
            norms = norms[is_finite]
            clipped_norms = clipped_norms[is_finite]
        if len(norms):
            self.with_gradient.update(parameter_norms[0])
        return gradients, norms, _clipping_factors(clipped_norms)

    def _add_sample(self, totals: list[Tensor], sample: Sample) -> list[Tensor]:
        """Add a sample's clipped gradient to ``totals``. Return its loss, or nothing if it is omitted."""
        inputs, target = sample
        device = totals[0].device
        try:
            gradients, norm, loss = self._sample_gradients((to_device(inputs, device), to_device(target, device)))
        except Exception as error:  # a user's code may raise anything
            if self._raise_errors or isinstance(error, OUT_OF_MEMORY):
                raise
            self._omit(error)
            return []
        finally:
            self._snapshot.restore()

        if not math.isfinite(norm):
            self._omit()
            return []

        if norm > 0:
            factor = MAX_GRAD_NORM / max(norm, MAX_GRAD_NORM)
            self._add(totals, gradients, factor)
        return [loss]

    def _sample_gradients(self, sample: Sample) -> tuple[Gradients, float, Tensor]:
        """Return a sample's dense gradients, the L2 norm to clip them by, and its loss."""
        loss = self._sample_loss(*sample)
        gradients = [
            None if gradient is None else gradient.to_dense() for gradient in compute_gradients(loss, self.parameters)
        ]
        parameter_norms = [l2_norm(gradient) for gradient in gradients if gradient is not None]
        norm = 0.0
        if parameter_norms:
            norm = l2_norm(torch.stack(parameter_norms)).item()
        return gradients, norm, loss.detach().reshape(())

    def _add(self, totals: list[Tensor], gradients: Gradients, factor: float) -> None:
        for index, gradient in enumerate(gradients):
            if gradient is not None:
                totals[index].add_(gradient, alpha=factor)  # scales in float32 or better, also a bfloat16 gradient
                self.with_gradient.add(index)

    def _omit(self, error: Exception | None = None) -> None:
        self.omitted += 1
        if self.first_error is None:
            self.first_error = error


def _layout(gradients: SampleGradients) -> tuple[list[int], list[int]]:
    """Return the parameters that a chunk has reached, in the order in which ``join`` pairs their tensors."""
    return list(gradients.rows), list(gradients.inputs)


def require_one_device(model: nn.Module) -> None:
    """Raise OperatorError if the trainable parameters are on several devices, where every sample would fail."""
    devices = {str(parameter.device) for parameter in model.parameters() if parameter.requires_grad}
    if len(devices) > 1:
        raise OperatorError(
            f"private training can't use trainable parameters on several devices ({', '.join(sorted(devices))})",
            remedy="put the model on one device, without device_map",
        )


def _clipping_factors(norms: Tensor) -> Tensor:
    """Return the float32 factors that clip gradients with these finite norms."""
    factors = (MAX_GRAD_NORM / norms.clamp(min=MAX_GRAD_NORM)).float()
    is_denormal = factors < torch.finfo(torch.float32).tiny
    return torch.where(is_denormal, 0.0, factors)  # a denormal may have been rounded far up
