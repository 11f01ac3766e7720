"""Any array arrives as it was, but for the rounding to float32, or it is refused by its name."""

from typing import Any

import numpy as np
import pytest
import safetensors.numpy
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.site.client import _encode_weights
from appliance.site.dtypes import to_float32


def sent(value: Any) -> NDArray[np.float32]:
    """Return what the node reads of one tensor."""
    found: NDArray[np.float32] = safetensors.numpy.load(_encode_weights({"w": value}))["w"]
    assert found.dtype == np.float32
    return found


@st.composite
def views(draw: st.DrawFn) -> NDArray[Any]:
    """Return arrays as programs have them: transposed, cut, reversed, repeated, in Fortran's order, of other bytes."""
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
def test_an_array_arrives_as_it_was_or_is_refused(array: NDArray[Any]) -> None:
    values = [np.float32(0) if value == 0 else value for value in array.reshape(-1).tolist()]
    with np.errstate(all="ignore"):
        wanted = [np.float32(value) for value in values]
    is_whole = array.dtype.kind in "iu"
    fits = (
        int(got) == value if is_whole else np.isfinite(got) or not np.isfinite(value)
        for got, value in zip(wanted, values, strict=True)
    )
    if all(fits):
        found = sent(array)
        assert found.shape == array.shape
        np.testing.assert_array_equal(found.reshape(-1), wanted)
    else:
        with pytest.raises(OperatorError, match=r"the tensor w .*, which float32 can't"):
            sent(array)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (np.ones(3, complex), "holds complex128"),
        (np.array(["a"]), "holds <U1"),
        (np.array([None]), "holds object"),
        (np.array(["2026-01-01"], "datetime64[D]"), r"holds datetime64\[D\]"),
        (np.zeros(2, [("a", "f4")]), "holds "),
        (np.ma.masked_array([1.0, 2.0], [True, False]), "has masked values"),
        (np.array([1e39]), r"holds 1e\+39"),
        (np.array([2**24 + 1]), "holds 16777217"),
        (np.array([2**63 - 1]), "holds 9223372036854775807"),
        (np.array([2**64 - 1], np.uint64), "holds 18446744073709551615"),
        (torch.ones(2, dtype=torch.complex64), "holds complex64"),
        (torch.eye(2).to_sparse(), "is sparse"),
        (torch.empty(2, device="meta"), "is sparse, quantized or without numbers"),
        (torch.tensor([2**24 + 1]), "holds 16777217"),
    ],
)
def test_what_float32_can_not_hold_is_refused_by_name(value: Any, why: str) -> None:
    with pytest.raises(OperatorError, match=rf"the tensor kernel .*{why}"):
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
def test_tensors_of_pytorch_arrive_too(value: torch.Tensor) -> None:
    np.testing.assert_array_equal(sent(value), np.array(value.tolist(), np.float32).reshape(value.shape))


def test_tied_weights_arrive_twice() -> None:
    tied = torch.nn.Parameter(torch.arange(4.0))
    found = safetensors.numpy.load(_encode_weights({"first": tied, "second": tied}))
    np.testing.assert_array_equal(found["first"], found["second"])
