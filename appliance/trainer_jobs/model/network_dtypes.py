"""Converts a committed model's float32 tensors back to their dtypes in the network, one chunk at a time."""

import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array
from appliance.common.errors import OperatorError
from appliance.site.float32_conversion import from_float32
from appliance.study_setup.tensor_file import StoredTensor

SAFETENSORS_DTYPES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "bool": "BOOL",
    "uint8": "U8",
    "uint16": "U16",
    "uint32": "U32",
    "uint64": "U64",
    "int8": "I8",
    "int16": "I16",
    "int32": "I32",
    "int64": "I64",
}
"""By the name that a model's description has."""
_BFLOAT16_INFINITY = 0x7F80


def to_network_dtype(name: str, tensor: StoredTensor, dtype: str) -> StoredTensor:
    """Return a float32 tensor in ``dtype``. Reading it raises OperatorError if a value would become infinite."""
    if dtype == "float32":
        return tensor
    return tensor.converted(SAFETENSORS_DTYPES[dtype], functools.partial(_convert, name, dtype))


def _convert(name: str, dtype: str, values: Array) -> NDArray[Any]:
    converted: NDArray[Any]
    if dtype == "bfloat16":
        converted = _to_bfloat16_bits(values)
        is_infinite = (converted & 0x7FFF) == _BFLOAT16_INFINITY
    else:
        with np.errstate(over="ignore"):
            converted = from_float32(values, dtype)
        is_infinite = np.isinf(converted)

    if np.isfinite(values[is_infinite]).any():
        raise OperatorError(
            f"the tensor {name} has a value that is too large for {dtype}", remedy="remove --dtype network"
        )
    return converted


def _to_bfloat16_bits(values: Array) -> NDArray[np.uint16]:
    """Return the upper half of each float32, rounded to the nearest value and ties to even, as PyTorch does."""
    bits = values.view("<u4")
    is_odd = (bits >> 16) & 1
    rounded: NDArray[np.uint32] = (bits + 0x7FFF + is_odd) >> 16
    return rounded.astype(np.uint16)
