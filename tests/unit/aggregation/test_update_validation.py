"""A valid update has finite values and a sample count within range."""

import numpy as np
import pytest

from appliance.aggregation.serialization import serialize
from appliance.aggregation.update_validation import check_samples, is_finite, parse_update
from appliance.common.errors import RemoteError
from appliance.protocol.model_metadata import MAX_SAMPLES
from tests.unit.aggregation.layouts import SMALL, random_model


def test_valid_update_is_parsed_unchanged() -> None:
    model = random_model(3)
    parsed = parse_update(serialize(model, SMALL), SMALL)
    assert all(np.array_equal(parsed[name], model[name]) for name in model)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("name", ["a.bias", "a.weight", "scale"])
def test_non_finite_value_is_rejected_with_tensor_name(name: str, value: float) -> None:
    model = random_model(3)
    model[name].reshape(-1)[-1:] = value
    with pytest.raises(RemoteError, match=rf"{name} .*not finite"):
        parse_update(serialize(model, SMALL), SMALL)


def test_is_finite_accepts_largest_floats_and_empty_array() -> None:
    largest = np.finfo(np.float32).max
    assert is_finite(np.array([largest, -largest, 0.0], np.float32))
    assert is_finite(np.empty(0, np.float32))


@pytest.mark.parametrize("samples", [1, 12_000, MAX_SAMPLES])
def test_sample_count_in_range_is_accepted(samples: int) -> None:
    check_samples(samples)


@pytest.mark.parametrize("samples", [-1, 0, MAX_SAMPLES + 1])
def test_sample_count_out_of_range_is_rejected(samples: int) -> None:
    with pytest.raises(RemoteError, match=f"1 to {MAX_SAMPLES} samples"):
        check_samples(samples)
