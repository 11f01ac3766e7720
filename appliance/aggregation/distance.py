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
    largest: float


@dataclass(frozen=True, slots=True)
class Difference:
    """Per-tensor and overall distances of two models, and the cosine similarity of their flattened weights.

    The cosine similarity is NaN if either model is all zeros.
    """

    tensors: dict[str, Distance]
    whole: Distance
    cosine: float


def difference(a: _Weights, b: _Weights) -> Difference:
    """Compare two models one tensor at a time, accumulating in float64.

    Raises:
        ValueError: their tensor names or shapes differ.
    """
    if {name: array.shape for name, array in a.items()} != {name: array.shape for name, array in b.items()}:
        raise ValueError("the two models do not have the same tensors")
    tensors: dict[str, Distance] = {}
    changed, former, later, product, largest = 0.0, 0.0, 0.0, 0.0, 0.0
    for name in sorted(a):
        x, y = (array.astype(np.float64).ravel() for array in (a[name], b[name]))
        step = y - x
        squares = float(step @ step)
        tensors[name] = _distance(squares, float(x @ x), float(np.abs(step).max(initial=0.0)))
        changed, former, later = changed + squares, former + float(x @ x), later + float(y @ y)
        product, largest = product + float(x @ y), max(largest, tensors[name].largest)
    scale = math.sqrt(former) * math.sqrt(later)
    return Difference(tensors, _distance(changed, former, largest), product / scale if scale else math.nan)


def _distance(changed: float, former: float, largest: float) -> Distance:
    norm, size = math.sqrt(changed), math.sqrt(former)
    relative = norm / size if size else (math.inf if norm else 0.0)
    return Distance(norm, relative, largest)
