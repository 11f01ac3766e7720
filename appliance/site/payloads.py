"""Encodes and decodes the client's payloads: weights and metrics."""

import json
import math
import sys
from collections.abc import Mapping
from typing import Any

import safetensors.numpy

from appliance.aggregation.model_description import TensorDescription, read_description
from appliance.aggregation.serialization import STATE_PREFIX, serialize_arrays
from appliance.common.errors import OperatorError
from appliance.site.float32_conversion import from_float32, to_float32

Weights = dict[str, Any]


def decode_weights(
    content: bytes, declared: Mapping[str, TensorDescription] = {}, *, restores_dtypes: bool = False
) -> Weights:
    """Load a model's tensors, excluding strategy state: PyTorch tensors if torch is imported, else NumPy arrays.

    Args:
        declared: this program's tensors. Their order and dtypes take precedence over the model's description.
        restores_dtypes: whether to convert the tensors from float32 to their dtypes.
    """
    if "torch" in sys.modules:
        tensors = _load_torch(content)
    else:
        tensors = safetensors.numpy.load(content)

    described = dict(declared)
    if description := read_description(content):
        for tensor in description.tensors:
            if tensor.name not in declared:
                described[tensor.name] = tensor

    undescribed = sorted(tensors.keys() - described.keys())
    weights: Weights = {}
    for name in [*described, *undescribed]:
        if name not in tensors or name.startswith(STATE_PREFIX):
            continue
        if restores_dtypes and name in described:
            weights[name] = from_float32(tensors[name], described[name].dtype)
        else:
            weights[name] = tensors[name]

    tied = description.tied if description and description.tied else {}
    for name, first_name in tied.items():
        if first_name in weights and (name in declared or not declared):
            weights.setdefault(name, weights[first_name])
    return weights


def encode_weights(weights: Mapping[str, Any] | bytes) -> bytes:
    """Return a state dict as float32 safetensors bytes. Bytes are returned unchanged."""
    if isinstance(weights, bytes):
        return weights
    return serialize_arrays({name: to_float32(name, value) for name, value in weights.items()})


def encode_metrics(metrics: Mapping[str, Any], samples: int) -> bytes:
    """Return the body of ``PUT /v1/work/NUMBER/metrics``. Raises OperatorError unless each value is one number."""
    values = {str(name): to_number(name, value) for name, value in metrics.items()}
    return json.dumps({"samples": samples, "metrics": values}).encode()


def to_count(name: str, value: Any) -> int:
    """Return a Python, NumPy or PyTorch number as an int. Raises OperatorError unless it is a count."""
    number = to_number(name, value)
    if number is None or number < 0 or not number.is_integer():
        raise OperatorError(f"{name} is {value}: give a number of samples")
    return int(number)


def to_number(name: str, value: Any) -> float | None:
    """Return a scalar as a float. Return None for None, and for NaN and infinity, which JSON lacks."""
    if value is None:
        return None

    try:
        scalar = value.item() if hasattr(value, "item") else value
        number = float(scalar)
    except (TypeError, ValueError, RuntimeError):  # PyTorch raises RuntimeError for several elements
        raise OperatorError(f"{name} is not a single number: submit a mean, or one metric for each value") from None
    return number if math.isfinite(number) else None


def _load_torch(content: bytes) -> Weights:
    import safetensors.torch  # noqa: PLC0415 - imports torch, which not all trainers use

    return safetensors.torch.load(content)
