"""Per-sample gradient clipping."""

import math
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor, nn

from appliance.dp_sgd.vectorized import (
    CHUNK_SIZE,
    Sample,
    SampleLoss,
    VectorizedGradients,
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


@dataclass(slots=True)
class _Chunk:
    """The samples of one signature that wait for vmap, and the indices of the parameters that they reach."""

    function: VectorizedGradients
    reached: set[int]
    samples: list[Sample] = field(default_factory=list)


class SampleClipper:
    """Clips each sample's gradient to an L2 norm of at most 1. Each starts from the same state of the model.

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
    ) -> None:
        """Prepare to clip the gradients of ``sample_loss``.

        Args:
            snapshot: covers all that ``sample_loss`` may write to.
            batch_size: the expected size, which must be public. In small batches, each sample runs alone.
            raise_errors: whether to raise a sample's exception, which is not private.
        """
        self._sample_loss = sample_loss
        self._snapshot = snapshot
        self._raise_errors = raise_errors
        self.parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self.with_gradient: set[int] = set()
        self.omitted = 0
        self.first_error: Exception | None = None

        self._vectorized: VectorizedGradients | None = None
        if batch_size >= CHUNK_SIZE / 2 and is_vectorizable(model):
            self._vectorized = VectorizedGradients(model, sample_loss, snapshot)

    def clip_and_sum_samples(self, samples: Iterable[Sample | None]) -> tuple[list[Tensor], Tensor]:
        """Return the float32 sum of clipped gradients for each parameter, and the loss of each summed sample.

        None stands for an unreadable sample.
        """
        totals = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in self.parameters]
        losses: list[Tensor] = []
        self._snapshot.save()

        # Probed again in each step: a kept result would depend on the step in which a signature was first drawn.
        chunks: dict[Hashable, _Chunk | None] = {}
        for sample in samples:
            if sample is None:
                self._omit()
                continue

            chunk = self._find_chunk(chunks, sample)
            if chunk is None:
                losses += self._add_sample(totals, sample)
                continue

            chunk.samples.append(sample)
            if len(chunk.samples) == CHUNK_SIZE:
                losses += self._add_chunk(totals, chunk)
                chunk.samples.clear()

        for chunk in chunks.values():
            if chunk is not None and chunk.samples:
                losses += self._add_chunk(totals, chunk)

        if not losses:
            return totals, torch.zeros(0)
        return totals, torch.stack(losses)

    def _find_chunk(self, chunks: dict[Hashable, _Chunk | None], sample: Sample) -> _Chunk | None:
        """Return the chunk for a sample's signature, or None if such samples run alone."""
        if self._vectorized is None:
            return None
        signature = find_signature(sample)
        if signature is None:
            return None

        if signature not in chunks:
            try:
                reached = self._vectorized.probe(sample)
            except OUT_OF_MEMORY:
                raise
            except Exception:  # vmap does not support the model, or the model rejects the synthetic values
                reached = None
            chunks[signature] = None if reached is None else _Chunk(function=self._vectorized, reached=reached)
        return chunks[signature]

    def _add_chunk(self, totals: list[Tensor], chunk: _Chunk) -> list[Tensor]:
        """Add the clipped gradients of a chunk's samples to ``totals``. Return the losses of those not omitted."""
        count = len(chunk.samples)
        try:
            gradients, losses = chunk.function.compute(chunk.samples)
        except OUT_OF_MEMORY:
            raise
        except Exception as error:  # a user's code may raise anything
            if count == 1 and self._raise_errors:
                return self._add_sample(totals, chunk.samples[0])  # its error is clearer without vmap
            if count == 1:
                self._omit(error)
                return []
            return self._add_halves(totals, chunk)

        parameter_norms = [l2_norm(rows, dim=1) for rows in gradients]
        norms = l2_norm(torch.stack(parameter_norms), dim=0)[:count]
        is_finite = norms.isfinite()
        omitted = count - int(is_finite.sum())
        for _ in range(omitted):
            self._omit()

        factors = clipping_factors(norms)[:, None]
        for total, rows in zip(totals, gradients, strict=True):
            clipped = rows[:count] * factors  # unlike a matrix product, never in reduced precision
            if omitted:
                clipped = torch.where(is_finite[:, None], clipped, 0.0)
            total.add_(clipped.sum(dim=0).view(total.shape))

        if omitted < count:
            self.with_gradient.update(chunk.reached)
        return list(losses[:count][is_finite])

    def _add_halves(self, totals: list[Tensor], chunk: _Chunk) -> list[Tensor]:
        """Isolate the samples that fail a chunk. The others still go through the same kernels, at the same size."""
        middle = len(chunk.samples) // 2
        first = self._add_chunk(totals, replace(chunk, samples=chunk.samples[:middle]))
        second = self._add_chunk(totals, replace(chunk, samples=chunk.samples[middle:]))
        return first + second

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


def clipping_factors(norms: Tensor) -> Tensor:
    """Return the float32 factors that clip gradients with these finite norms."""
    factors = (MAX_GRAD_NORM / norms.clamp(min=MAX_GRAD_NORM)).float()
    is_denormal = factors < torch.finfo(torch.float32).tiny
    return torch.where(is_denormal, 0.0, factors)  # a denormal may have been rounded far up


def l2_norm(tensor: Tensor, dim: int | None = None) -> Tensor:
    """Return the L2 norm in float64. In float32, squares underflow, and a long sum of them falls short."""
    norm: Tensor = torch.linalg.vector_norm(tensor, dim=dim, dtype=torch.float64)
    return norm
