"""Converts tensors to float32, the wire format, and back. Rejects values that would change by more than rounding."""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError

_INTEGER_DTYPES = {"bool", *(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64))}


def is_integer_dtype(dtype: str) -> bool:
    return dtype in _INTEGER_DTYPES


def to_float32(name: str, value: Any) -> NDArray[np.float32]:
    """Return a tensor as a contiguous float32 array in row-major order.

    Args:
        name: the tensor's name, for error messages.
        value: a PyTorch tensor or NumPy array with any memory layout, or any array-like.

    Raises OperatorError if float32 can't represent the values.
    """
    array = _to_numpy(name, value)
    kind = array.dtype.kind
    if kind not in "fiub" or isinstance(array, np.ma.MaskedArray):
        problem = "has masked values" if isinstance(array, np.ma.MaskedArray) else f"has dtype {array.dtype}"
        raise OperatorError(f"the tensor {name} {problem}, but sites exchange only real numbers, as float32")
    if array.dtype == np.float32:
        return np.ascontiguousarray(array).reshape(array.shape)
    with np.errstate(all="ignore"):
        converted = np.ascontiguousarray(array, dtype=np.float32).reshape(array.shape)
        changed = np.isinf(converted) & ~np.isinf(array) if kind == "f" else converted.astype(array.dtype) != array
    if kind in "iu":  # float32 rounds the largest integer up, and converting that back is undefined
        changed |= converted >= 2.0 ** (8 * array.dtype.itemsize - (kind == "i"))
    if changed.any():
        example = array[changed].flat[0]
        raise OperatorError(
            f"the tensor {name} ({array.dtype}) contains {example}, which float32 can't represent "
            "(24 bits of precision, maximum 3.4e38)"
        )
    return converted


def dtype_name(value: Any) -> str:
    """Return the name of a tensor's dtype, such as "int64" or "bfloat16"."""
    is_torch = (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.Tensor)
    return str(value.dtype).removeprefix("torch.") if is_torch else np.asarray(value).dtype.name


def from_float32(tensor: Any, dtype: str) -> Any:
    """Return a float32 NumPy array or PyTorch tensor in this dtype. Integers are rounded to the nearest that it holds.

    It stays float32 if its library lacks the dtype, as NumPy lacks bfloat16.
    """
    if dtype in _INTEGER_DTYPES:
        low, high = (0, 1) if dtype == "bool" else (np.iinfo(dtype).min, min(np.iinfo(dtype).max, 2**62))
        array = np.asarray(np.clip(np.rint(np.asarray(tensor, np.float64)), low, high)).astype(dtype)
        return array if isinstance(tensor, np.ndarray) else sys.modules["torch"].from_numpy(array)
    if isinstance(tensor, np.ndarray):
        return tensor.astype(dtype) if dtype in ("float16", "float64") else tensor
    return tensor.to(getattr(sys.modules["torch"], dtype)) if dtype in ("float16", "bfloat16", "float64") else tensor


def _to_numpy(name: str, value: Any) -> NDArray[Any]:
    torch = sys.modules.get("torch")
    if torch is None or not isinstance(value, torch.Tensor):
        return value if isinstance(value, np.ma.MaskedArray) else np.asarray(value)
    if value.layout is not torch.strided or value.is_quantized or value.is_meta:
        raise OperatorError(f"the tensor {name} is sparse, quantized or a meta tensor: submit a dense one")
    value = value.detach().resolve_conj().resolve_neg().cpu()
    if value.is_floating_point() and value.dtype != torch.float64:
        value = value.to(torch.float32)  # exact; NumPy has no bfloat16
    array: NDArray[Any] = value.numpy()
    return array
