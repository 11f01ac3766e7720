"""Per-sample gradient clipping."""

import math
from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn

from appliance.tensors.backward_pass import Gradients, compute_gradients
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import Nested, to_device

MAX_GRAD_NORM = 0.99
"""The clipping bound for per-sample gradients. The margin up to 1 absorbs rounding errors."""

OUT_OF_MEMORY = (MemoryError, torch.OutOfMemoryError)
"""Failures of the machine, for which no sample is omitted."""

Sample = tuple[Nested, Nested]
"""The inputs and the target of a batch of one sample."""


class SampleClipper:
    """Clips each sample's gradient to an L2 norm of at most 1. Each runs alone, from the same state of the model.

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
        sample_loss: Callable[[Nested, Nested], Tensor],
        snapshot: ModuleSnapshot,
        *,
        raise_errors: bool = False,
    ) -> None:
        """``snapshot`` covers all that ``sample_loss`` may write to. With ``raise_errors``, nothing is private."""
        self._sample_loss = sample_loss
        self._snapshot = snapshot
        self._raise_errors = raise_errors
        self.parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self.with_gradient: set[int] = set()
        self.omitted = 0
        self.first_error: Exception | None = None

    def clip_and_sum_samples(self, samples: Iterable[Sample | None]) -> tuple[list[Tensor], Tensor]:
        """Return the float32 sum of clipped gradients for each parameter, and the loss of each summed sample.

        None stands for an unreadable sample.
        """
        totals = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in self.parameters]
        losses: list[Tensor] = []
        self._snapshot.save()

        for sample in samples:
            if sample is None:
                self._omit()
            else:
                losses += self._add_sample(totals, sample)

        if not losses:
            return totals, torch.zeros(0)
        return totals, torch.stack(losses)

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
