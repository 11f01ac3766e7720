"""Converts tensors to float32, the wire format. Rejects values that would change by more than rounding."""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError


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
