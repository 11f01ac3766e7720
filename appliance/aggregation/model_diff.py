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
    if {name: array.shape for name, array in a.items()} != {name: array.shape for name, array in b.items()}:
        raise ValueError("the two models do not have the same tensors")
    tensors: dict[str, Distance] = {}
    delta_squares, a_squares, b_squares, dot, max_abs = 0.0, 0.0, 0.0, 0.0, 0.0
    for name in sorted(a):
        x, y = (array.astype(np.float64).ravel() for array in (a[name], b[name]))
        delta = y - x
        squares = float(delta @ delta)
        tensors[name] = _distance(squares, float(x @ x), float(np.abs(delta).max(initial=0.0)))
        delta_squares, a_squares, b_squares = (
            delta_squares + squares,
            a_squares + float(x @ x),
            b_squares + float(y @ y),
        )
        dot, max_abs = dot + float(x @ y), max(max_abs, tensors[name].max_abs)
    scale = math.sqrt(a_squares) * math.sqrt(b_squares)
    return ModelComparison(tensors, _distance(delta_squares, a_squares, max_abs), dot / scale if scale else math.nan)


def _distance(delta_squares: float, a_squares: float, max_abs: float) -> Distance:
    norm, a_norm = math.sqrt(delta_squares), math.sqrt(a_squares)
    relative = norm / a_norm if a_norm else (math.inf if norm else 0.0)
    return Distance(norm, relative, max_abs)
