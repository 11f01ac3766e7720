"""Per-sample gradient clipping."""

import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import TypeVar

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.dp_sgd.slots import Chunk, draw_chunks
from appliance.dp_sgd.vectorized import (
    MIN_BATCH_SIZE,
    Sample,
    SampleLoss,
    VectorizedGradients,
    choose_chunk_size,
    find_signature,
    is_vectorizable,
)
from appliance.tensors.backward_pass import Gradients, compute_gradients
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import to_device

MAX_GRAD_NORM = 0.99
"""The clipping bound for per-sample gradients. The margin up to 1 absorbs rounding errors."""

OUT_OF_MEMORY = (MemoryError, torch.OutOfMemoryError)
"""Failures of the machine, for which no sample is omitted."""

_Result = TypeVar("_Result")


@dataclass(slots=True)
class _Group:
    """The samples of one signature that wait for vmap, and the indices of the parameters that they reach."""

    function: VectorizedGradients
    reached: set[int]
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

        self._vectorized: VectorizedGradients | None = None
        self._chunk_size = choose_chunk_size(batch_size)
        if batch_size >= MIN_BATCH_SIZE and is_vectorizable(model):
            self._vectorized = VectorizedGradients(model, sample_loss, snapshot)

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
                losses += self._add_group(totals, group)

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
        if self._vectorized is None:
            return None
        signature = find_signature(sample)
        if signature is None:
            return None

        if signature not in groups:
            try:
                reached = self._vectorized.probe(sample)
            except OUT_OF_MEMORY:
                raise
            except Exception:  # vmap does not support the model, or the model rejects the synthetic values
                reached = None
            groups[signature] = None if reached is None else _Group(function=self._vectorized, reached=reached)
        return groups[signature]

    def _add_group(self, totals: list[Tensor], group: _Group) -> list[Tensor]:
        """Add the clipped gradients of a group's samples to ``totals``. Return the losses of those not omitted."""
        losses: list[Tensor] = []

        def compute(chunk: Chunk) -> tuple[list[Tensor], Tensor]:
            gradients, chunk_losses = group.function.compute([group.samples[index] for index in chunk.fill()])
            occupied = torch.tensor(list(chunk.occupants))
            return [rows.index_select(0, occupied) for rows in gradients], chunk_losses[occupied]

        def on_failure(index: int, error: Exception) -> None:
            if self._raise_errors:  # the error is clearer without vmap
                losses.extend(self._add_sample(totals, group.samples[index]))
            else:
                self._omit(error)

        chunks = draw_chunks(len(group.samples), self._chunk_size, self._rng)
        for gradients, chunk_losses in compute_chunks(chunks, compute, on_failure):
            is_added = self._add_rows(totals, gradients)
            losses.extend(chunk_losses[is_added])
            if is_added.any():
                self.with_gradient.update(group.reached)
        return losses

    def _add_rows(self, totals: list[Tensor], gradients: list[Tensor]) -> Tensor:
        """Clip the gradients, which have a row for each sample, and add them to ``totals``. Return which are finite."""
        parameter_norms = [l2_norm(rows, dim=1) for rows in gradients]
        norms = l2_norm(torch.stack(parameter_norms), dim=0)
        is_finite = norms.isfinite()
        omitted = len(norms) - int(is_finite.sum())
        for _ in range(omitted):
            self._omit()

        factors = clipping_factors(norms)[:, None]
        for total, rows in zip(totals, gradients, strict=True):
            clipped = rows * factors  # unlike a matrix product, never in reduced precision
            if omitted:
                clipped = torch.where(is_finite[:, None], clipped, 0.0)
            total.add_(clipped.sum(dim=0).view(total.shape))
        return is_finite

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


def require_one_device(model: nn.Module) -> None:
    """Raise OperatorError if the trainable parameters are on several devices, where every sample would fail."""
    devices = {str(parameter.device) for parameter in model.parameters() if parameter.requires_grad}
    if len(devices) > 1:
        raise OperatorError(
            f"private training can't use trainable parameters on several devices ({', '.join(sorted(devices))})",
            remedy="put the model on one device, without device_map",
        )


def compute_chunks(
    chunks: list[Chunk], compute: Callable[[Chunk], _Result], on_failure: Callable[[int, Exception], None]
) -> Iterator[_Result]:
    """Yield the results of chunks. One that fails is halved, until ``on_failure`` gets a single sample's index."""
    pending = list(chunks)
    while pending:
        chunk = pending.pop()
        try:
            result = compute(chunk)
        except OUT_OF_MEMORY:
            raise
        except Exception as error:  # a user's code may raise anything
            if len(chunk.occupants) == 1:
                (index,) = chunk.occupants.values()
                on_failure(index, error)
            else:
                pending += chunk.halve()
        else:
            yield result


def clipping_factors(norms: Tensor) -> Tensor:
    """Return the float32 factors that clip gradients with these finite norms."""
    factors = (MAX_GRAD_NORM / norms.clamp(min=MAX_GRAD_NORM)).float()
    is_denormal = factors < torch.finfo(torch.float32).tiny
    return torch.where(is_denormal, 0.0, factors)  # a denormal may have been rounded far up


def l2_norm(tensor: Tensor, dim: int | None = None) -> Tensor:
    """Return the L2 norm in float64. In float32, squares underflow, and a long sum of them falls short."""
    norm: Tensor = torch.linalg.vector_norm(tensor, dim=dim, dtype=torch.float64)
    return norm
