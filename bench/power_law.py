"""Fits a power law to the growth of a measurement with the number of nodes. No I/O."""

import math
from collections.abc import Sequence


def fit_exponent(sizes: Sequence[float], values: Sequence[float]) -> float:
    """Return b in value = a * size^b, by least squares on the logarithms.

    Args:
        sizes: positive numbers, at least two of them distinct.
        values: one positive measurement per size.

    Raises:
        ValueError: there are fewer than two distinct sizes.
    """
    if len(set(sizes)) < 2:
        raise ValueError("can't fit a power law to only one size")
    xs, ys = [math.log(size) for size in sizes], [math.log(value) for value in values]
    x_mean, y_mean = sum(xs) / len(xs), sum(ys) / len(ys)
    covariance = sum((x - x_mean) * (y - y_mean) for x, y in zip(xs, ys, strict=True))
    return covariance / sum((x - x_mean) ** 2 for x in xs)
