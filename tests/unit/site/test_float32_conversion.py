"""Conversion to float32: an array is unchanged except for rounding, or is rejected with an error that names it."""

from typing import Any

import numpy as np
import pytest
import safetensors.numpy
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from numpy.typing import NDArray

from appliance.aggregation.model_description import with_weights_of
from appliance.common.errors import OperatorError
from appliance.site.float32_conversion import dtype_name, from_float32, to_float32
from appliance.site.payloads import encode_weights
from appliance.site.program_model import ProgramModel


def encoded(weights):
    return bytes(encode_weights(weights))


def round_trip(value: Any) -> NDArray[np.float32]:
    """Return a tensor as the node decodes it."""
    decoded: NDArray[np.float32] = safetensors.numpy.load(encoded({"w": value}))["w"]
    assert decoded.dtype == np.float32
    return decoded


@st.composite
def views(draw: st.DrawFn) -> NDArray[Any]:
    """Generate arrays of any real dtype, byte order and layout: transposed, Fortran, reversed, strided, broadcast."""
    dtype = draw(
        st.one_of(hnp.floating_dtypes(), hnp.integer_dtypes(), hnp.unsigned_integer_dtypes(), hnp.boolean_dtypes())
    )
    array = draw(hnp.arrays(dtype, hnp.array_shapes(min_dims=0, max_dims=4, max_side=5)))
    change = draw(st.sampled_from(["none", "transposed", "fortran", "reversed", "every second", "repeated"]))
    match change:
        case "transposed":
            return array.T
        case "fortran":
            return np.asfortranarray(array)
        case "reversed" if array.ndim:
            return array[::-1]
        case "every second" if array.ndim:
            return array[..., ::2]
        case "repeated":
            return np.broadcast_to(array, (2, *array.shape))
    return array


@given(views())
def test_array_round_trips_or_is_rejected(array: NDArray[Any]) -> None:
    values = [np.float32(0) if value == 0 else value for value in array.reshape(-1).tolist()]
    with np.errstate(all="ignore"):
        expected = [np.float32(value) for value in values]
    is_integer = array.dtype.kind in "iu"
    fits = (
        int(got) == value if is_integer else np.isfinite(got) or not np.isfinite(value)
        for got, value in zip(expected, values, strict=True)
    )
    if all(fits):
        decoded = round_trip(array)
        assert decoded.shape == array.shape
        np.testing.assert_array_equal(decoded.reshape(-1), expected)
    else:
        with pytest.raises(OperatorError, match=r"the tensor w .*, which float32 can't"):
            round_trip(array)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (np.ones(3, complex), "dtype complex128"),
        (np.array(["a"]), "dtype <U1"),
        (np.array([None]), "dtype object"),
        (np.array(["2026-01-01"], "datetime64[D]"), r"dtype datetime64\[D\]"),
        (np.zeros(2, [("a", "f4")]), "dtype "),
        (np.ma.masked_array([1.0, 2.0], [True, False]), "masked values"),
        (np.array([1e39]), r"contains 1e\+39"),
        (np.array([2**24 + 1]), "contains 16777217"),
        (np.array([2**63 - 1]), "contains 9223372036854775807"),
        (np.array([2**64 - 1], np.uint64), "contains 18446744073709551615"),
        (torch.ones(2, dtype=torch.complex64), "dtype complex64"),
        (torch.eye(2).to_sparse(), "sparse"),
        (torch.empty(2, device="meta"), "meta tensor"),
        (torch.tensor([2**24 + 1]), "contains 16777217"),
    ],
)
def test_unrepresentable_tensor_is_rejected_by_name(value: Any, message: str) -> None:
    with pytest.raises(OperatorError, match=rf"the tensor kernel .*{message}"):
        to_float32("kernel", value)


@pytest.mark.parametrize(
    "value",
    [
        torch.arange(6.0).reshape(2, 3).T,
        torch.arange(6, dtype=torch.float64).reshape(2, 3),
        torch.arange(6, dtype=torch.bfloat16).reshape(2, 3),
        torch.arange(6, dtype=torch.int64).reshape(2, 3),
        torch.arange(24.0).reshape(1, 2, 3, 4).to(memory_format=torch.channels_last),
        torch.nn.Parameter(torch.arange(4.0)),
        torch.view_as_complex(torch.arange(4.0).reshape(2, 2)).conj().imag,
        torch.tensor(3.5),
        torch.zeros(0, 3),
    ],
)
def test_torch_tensor_round_trips(value: torch.Tensor) -> None:
    np.testing.assert_array_equal(round_trip(value), np.array(value.tolist(), np.float32).reshape(value.shape))


def test_tied_weights_are_encoded_under_both_names() -> None:
    tied = torch.nn.Parameter(torch.arange(4.0))
    decoded = safetensors.numpy.load(encoded({"first": tied, "second": tied}))
    np.testing.assert_array_equal(decoded["first"], decoded["second"])


@pytest.mark.parametrize(
    ("dtype", "expected"),
    [("int64", [-3, 1, 300]), ("uint8", [0, 1, 255]), ("bool", [False, True, True]), ("float64", [-3, 0.75, 300])],
)
def test_mean_returns_to_its_dtype(dtype, expected):
    mean = np.array([-3, 0.75, 300], np.float32)
    for restored in (from_float32(mean, dtype), from_float32(torch.tensor(mean), dtype)):
        assert (dtype_name(restored), restored.tolist()) == (dtype, expected)
    assert from_float32(torch.tensor(2.4), dtype).shape == from_float32(np.array(2.4, np.float32), dtype).shape == ()


def test_node_uses_the_base_whatever_a_program_answers():
    base = ProgramModel({"w": np.ones(2), "v": np.ones(2)}, ["v"]).initial_model(b"")
    untrained = encoded({"w": np.zeros(2), "v": np.zeros(2)})
    assert b"".join(with_weights_of(base, untrained)) == base
