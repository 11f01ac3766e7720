"""Converts tensors to float32, the wire format, and back. Rejects values that would change by more than rounding."""

import math
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from appliance.common.errors import OperatorError

_INTEGER_DTYPES = {"bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"}
_REAL_KINDS = "fiub"
"""NumPy's codes for floats, signed integers, unsigned integers and booleans."""
_ONLY_REAL_NUMBERS = "sites exchange only real numbers, as float32"
_MAX_INTEGER = 2**62
"""The upper bound for 64-bit integers. A float64 can't represent their true maximum."""
_PART_VALUES = 2**18
_COPIED_VALUES = 2**10


def is_integer_dtype(dtype: str) -> bool:
    return dtype in _INTEGER_DTYPES


def split_tensor(value: Any) -> Iterator[Any]:
    """Yield a tensor's consecutive parts in row-major order, so that no conversion needs a copy of the whole."""
    if not _can_split(value) or math.prod(value.shape) <= _PART_VALUES:
        yield value
        return

    rows = _PART_VALUES // math.prod(value.shape[1:])
    if not rows:
        for index in range(len(value)):
            yield from split_tensor(value[index])
        return
    for start in range(0, len(value), rows):
        yield value[start : start + rows]


def _can_split(value: Any) -> bool:
    """Subclasses, such as the packed weights of a quantization library, may not support slicing."""
    torch = sys.modules.get("torch")
    if torch is not None and type(value) in (torch.Tensor, torch.nn.Parameter):
        return value.layout is torch.strided and not value.is_quantized
    return type(value) is np.ndarray


def to_float32(name: str, value: Any) -> NDArray[np.float32]:
    """Return a tensor as a contiguous float32 array in row-major order.

    Args:
        name: the tensor's name, for error messages.
        value: a PyTorch tensor or NumPy array with any memory layout, or any array-like.

    Raises OperatorError if float32 can't represent the values.
    """
    array = _to_numpy(name, value)
    kind = array.dtype.kind
    if isinstance(array, np.ma.MaskedArray):
        raise OperatorError(f"the tensor {name} has masked values, but {_ONLY_REAL_NUMBERS}")
    if kind not in _REAL_KINDS:
        raise OperatorError(f"the tensor {name} has dtype {array.dtype}, but {_ONLY_REAL_NUMBERS}")

    # ``ascontiguousarray`` gives a scalar one dimension, which ``reshape`` removes again.
    if array.dtype == np.float32:
        return np.ascontiguousarray(array).reshape(array.shape)

    with np.errstate(all="ignore"):
        converted = np.ascontiguousarray(array, dtype=np.float32).reshape(array.shape)
        if kind == "f":
            changed = np.isinf(converted) & ~np.isinf(array)
        else:
            changed = converted.astype(array.dtype) != array

    if kind in "iu":  # float32 rounds the largest integer up, and converting that back is undefined
        value_bits = 8 * array.dtype.itemsize
        if kind == "i":
            value_bits -= 1  # the sign
        overflows = converted >= 2.0**value_bits
        changed |= overflows

    if changed.any():
        example = array[changed].flat[0]
        raise OperatorError(
            f"the tensor {name} ({array.dtype}) contains {example}, which float32 can't represent "
            "(24 bits of precision, maximum 3.4e38)"
        )
    return converted


def dtype_name(value: Any) -> str:
    """Return the name of a tensor's dtype, such as "int64" or "bfloat16"."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        return str(value.dtype).removeprefix("torch.")
    return str(np.asarray(value).dtype.name)


def from_float32(tensor: Any, dtype: str) -> Any:
    """Convert a float32 NumPy array or PyTorch tensor to ``dtype``. For integers, round and clip the values.

    The tensor stays float32 if its library lacks the dtype, as NumPy lacks bfloat16.
    """
    if dtype in _INTEGER_DTYPES:
        array = _round_to_integers(tensor, dtype)
        if isinstance(tensor, np.ndarray):
            return array
        return sys.modules["torch"].from_numpy(array)

    if isinstance(tensor, np.ndarray):
        return tensor.astype(dtype) if dtype in ("float16", "float64") else tensor
    if dtype in ("float16", "bfloat16", "float64"):
        torch_dtype = getattr(sys.modules["torch"], dtype)
        return tensor.to(torch_dtype)
    return tensor


def _round_to_integers(tensor: ArrayLike, dtype: str) -> NDArray[np.generic]:
    """Return the nearest values that an integer or boolean dtype holds."""
    if dtype == "bool":
        low = 0
        high = 1
    else:
        limits = np.iinfo(dtype)
        low = limits.min
        high = min(limits.max, _MAX_INTEGER)

    values = np.asarray(tensor, np.float64)
    values = np.rint(values)
    values = np.clip(values, low, high)
    return np.asarray(values).astype(dtype)


def _to_numpy(name: str, value: Any) -> NDArray[Any]:
    torch = sys.modules.get("torch")
    if torch is None or not isinstance(value, torch.Tensor):
        return value if isinstance(value, np.ma.MaskedArray) else np.asarray(value)

    is_sparse = value.layout is not torch.strided
    if is_sparse or value.is_quantized or value.is_meta:
        raise OperatorError(f"the tensor {name} is sparse, quantized or a meta tensor: submit a dense one")

    value = value.detach().resolve_conj().resolve_neg().cpu()
    if value.is_floating_point() and value.dtype != torch.float64:
        value = value.to(torch.float32)  # exact; NumPy has no bfloat16
    return view_as_array(value)


def view_as_array(tensor: Any) -> NDArray[Any]:
    """Return a CPU tensor's values, without a copy unless it is small.

    ``numpy()`` fixes a storage's size for good, and a quantization observer resizes its buffers at its first input.
    """
    if tensor.numel() <= _COPIED_VALUES:
        tensor = tensor.clone()
    array: NDArray[Any] = tensor.numpy()
    return array
