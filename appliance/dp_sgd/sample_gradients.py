"""The gradients of several samples, their norms, and their weighted sum."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from appliance.tensors.nested_tensors import map_tensors, select, tensors_in


class SampleGradients(NamedTuple):
    """Each tensor has a row for each sample, and each dictionary is by a parameter's index.

    The norms and the sum come from the same numbers, so the bound holds whatever a model's code has done.

    Attributes:
        indices: the samples' positions in their stack.
        rows: the flat gradients. For a weight in ``inputs``, the gradients for its layer's outputs instead.
        inputs: a weight's gradient is the outer product of its ``rows`` and these (Goodfellow 2015).
        biases: for such a weight, the bias whose gradient is the same ``rows``, if there is one.
        further_rows: like ``rows``, for further losses. A sample is clipped by the largest of its norms.
    """

    indices: Tensor
    losses: Tensor
    rows: dict[int, Tensor]
    inputs: dict[int, Tensor]
    biases: Mapping[int, int | None]
    further_rows: list[dict[int, Tensor]]

    def select(self, samples: Tensor) -> "SampleGradients":
        selected: SampleGradients = select(self, samples)
        return selected

    def parameter_norms(self) -> list[dict[int, Tensor]]:
        """Return the samples' norms for each parameter that has a gradient: for ``rows``, then for ``further_rows``."""
        input_norms = {index: l2_norm(inputs, dim=1) for index, inputs in self.inputs.items()}

        def compute_norms(rows: dict[int, Tensor]) -> dict[int, Tensor]:
            norms = {}
            for index, parameter_rows in rows.items():
                norm = l2_norm(parameter_rows, dim=1)
                norms[index] = norm * input_norms[index] if index in input_norms else norm
                if (bias := self.biases.get(index)) is not None:
                    norms[bias] = norm
            return norms

        return [compute_norms(rows) for rows in (self.rows, *self.further_rows)]

    def add_to(self, totals: Sequence[Tensor], factors: Tensor) -> None:
        """Add each gradient, times its float32 factor, to the float32 ``totals``."""
        for index, rows in self.rows.items():
            scaled = rows * factors[:, None]  # unlike a matrix product, never in reduced precision
            total = totals[index]
            if index not in self.inputs:
                total.add_(scaled.sum(dim=0).view(total.shape))
            elif _has_full_precision():
                total.addmm_(scaled.T, self.inputs[index])
            else:
                total.add_(scaled.T.double() @ self.inputs[index].double())

            if (bias := self.biases.get(index)) is not None:
                totals[bias].add_(scaled.sum(dim=0))


def _has_full_precision() -> bool:
    """Return whether float32 matrix products keep their precision. With less, a gradient could exceed the bound."""
    try:
        return torch.get_float32_matmul_precision() == "highest"
    except RuntimeError:  # it was set for a single backend
        return False


def join(parts: Sequence[SampleGradients]) -> SampleGradients:
    """Concatenate the samples of chunks that have reached the same parameters."""
    if len(parts) == 1:
        return parts[0]
    columns = zip(*map(tensors_in, parts), strict=True)
    joined: SampleGradients = map_tensors(lambda _: torch.cat(next(columns)), parts[0])
    return joined


def l2_norm(tensor: Tensor, dim: int | None = None) -> Tensor:
    """Return the L2 norm in float64. In float32, squares underflow, and a long sum of them falls short."""
    norm: Tensor = torch.linalg.vector_norm(tensor, dim=dim, dtype=torch.float64)
    return norm
