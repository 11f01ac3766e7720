"""Distances between two models."""

import math

import numpy as np
import pytest

from appliance.aggregation.model_diff import Distance, compare_models


def test_distance_is_reported_per_tensor_and_overall() -> None:
    a = {"w": np.array([[3.0, 4.0]], np.float32), "b": np.array([0.0], np.float32)}
    b = {"w": np.array([[3.0, 5.0]], np.float32), "b": np.array([-2.0], np.float32)}
    comparison = compare_models(a, b)
    assert comparison.tensors == {"w": Distance(1.0, 0.2, 1.0), "b": Distance(2.0, math.inf, 2.0)}
    assert comparison.overall == Distance(math.sqrt(5), math.sqrt(5) / 5, 2.0)
    assert comparison.cosine == pytest.approx((9 + 20) / (5 * math.sqrt(38)))


def test_distance_of_model_to_itself_is_zero() -> None:
    a = {"w": np.full((2, 2), 3e38, np.float32), "none": np.zeros(0, np.float32)}
    comparison = compare_models(a, a)
    assert comparison.overall == Distance(0.0, 0.0, 0.0)
    assert comparison.cosine == pytest.approx(1.0), "squares of large values do not overflow"


def test_cosine_of_zero_models_is_nan() -> None:
    zeros = {"w": np.zeros(3, np.float32)}
    assert math.isnan(compare_models(zeros, zeros).cosine)
    assert compare_models(zeros, zeros).overall.relative == 0.0


@pytest.mark.parametrize("other", [{}, {"w": np.zeros((3, 1), np.float32)}, {"v": np.zeros(3, np.float32)}])
def test_models_with_different_tensors_are_rejected(other: dict[str, np.ndarray]) -> None:
    with pytest.raises(ValueError, match="same tensors"):
        compare_models({"w": np.zeros(3, np.float32)}, other)
