"""Distances between two models, per tensor and overall."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

_Weights = Mapping[str, NDArray[np.float32]]


@dataclass(frozen=True, slots=True)
class Distance:
    """The distance from weights a to weights b.

    Attributes:
        norm: the L2 norm of b - a.
        relative: ``norm`` divided by the norm of a; infinite if a is zero and b is not.
        max_abs: the largest element of |b - a|.
    """

    norm: float
    relative: float
    max_abs: float


@dataclass(frozen=True, slots=True)
class ModelComparison:
    """Per-tensor and overall distances of two models, and the cosine similarity of their flattened weights.

    The cosine similarity is NaN if either model is all zeros.
    """

    tensors: dict[str, Distance]
    overall: Distance
    cosine: float


def compare_models(a: _Weights, b: _Weights) -> ModelComparison:
    """Compare two models one tensor at a time, accumulating in float64.

    Raises:
        ValueError: their tensor names or shapes differ.
    """
    a_shapes = {name: array.shape for name, array in a.items()}
    b_shapes = {name: array.shape for name, array in b.items()}
    if a_shapes != b_shapes:
        raise ValueError("the two models do not have the same tensors")

    tensors: dict[str, Distance] = {}
    delta_squares = 0.0
    a_squares = 0.0
    b_squares = 0.0
    dot = 0.0
    max_abs = 0.0
    for name in sorted(a):
        a_values = a[name].astype(np.float64).ravel()
        b_values = b[name].astype(np.float64).ravel()
        delta = b_values - a_values
        tensor_delta_squares = float(delta @ delta)
        tensor_a_squares = float(a_values @ a_values)
        tensor_max_abs = float(np.abs(delta).max(initial=0.0))
        tensors[name] = _distance(tensor_delta_squares, tensor_a_squares, tensor_max_abs)

        delta_squares += tensor_delta_squares
        a_squares += tensor_a_squares
        b_squares += float(b_values @ b_values)
        dot += float(a_values @ b_values)
        max_abs = max(max_abs, tensor_max_abs)

    overall = _distance(delta_squares, a_squares, max_abs)
    norm_product = math.sqrt(a_squares) * math.sqrt(b_squares)
    cosine = dot / norm_product if norm_product else math.nan
    return ModelComparison(tensors=tensors, overall=overall, cosine=cosine)


def _distance(delta_squares: float, a_squares: float, max_abs: float) -> Distance:
    """Return the distance from a to b, given the sums of squares of b - a and of a."""
    norm = math.sqrt(delta_squares)
    a_norm = math.sqrt(a_squares)
    if a_norm:
        relative = norm / a_norm
    elif norm:
        relative = math.inf
    else:
        relative = 0.0
    return Distance(norm=norm, relative=relative, max_abs=max_abs)
