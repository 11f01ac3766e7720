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


def network_in(content: bytes, declared: Mapping[str, TensorDescription] = {}, *, has_dtypes: bool = False) -> Weights:
    """Load a model's tensors, excluding strategy state: PyTorch tensors if torch is imported, else NumPy arrays.

    Args:
        declared: this program's tensors, whose order and dtypes take precedence over those that the model describes.
        has_dtypes: whether to convert the tensors from float32 to their dtypes.
    """
    tensors = (_safetensors_torch() if "torch" in sys.modules else safetensors.numpy).load(content)
    description = read_description(content)
    described = {**declared, **{each.name: each for each in (description.tensors if description else ())}, **declared}
    return {
        name: from_float32(tensors[name], described[name].dtype) if has_dtypes and name in described else tensors[name]
        for name in dict.fromkeys((*described, *sorted(tensors)))
        if name in tensors and not name.startswith(STATE_PREFIX)
    }


def encode_weights(weights: Mapping[str, Any] | bytes) -> bytes:
    if isinstance(weights, bytes):
        return weights
    return serialize_arrays({name: to_float32(name, value) for name, value in weights.items()})


def encode_metrics(metrics: Mapping[str, Any], samples: int) -> bytes:
    """Return the body of ``PUT /v1/work/NUMBER/metrics``. Raises OperatorError unless each value is one number."""
    values = {str(name): _to_number(name, value) for name, value in metrics.items()}
    return json.dumps({"samples": samples, "metrics": values}).encode()


def to_count(name: str, value: Any) -> int:
    """Return a Python, NumPy or PyTorch number as an int. Raises OperatorError unless it is a count."""
    number = _to_number(name, value)
    if number is None or number < 0 or not number.is_integer():
        raise OperatorError(f"{name} is {value}: give a number of samples")
    return int(number)


def _to_number(name: str, value: Any) -> float | None:
    """Return None for NaN and infinity, which JSON lacks."""
    try:
        number = math.nan if value is None else float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):  # PyTorch raises RuntimeError for several elements
        raise OperatorError(f"{name} is not a single number: submit a mean, or one metric for each value") from None
    return number if math.isfinite(number) else None


def _safetensors_torch() -> Any:
    import safetensors.torch  # noqa: PLC0415 - imports torch, which not all trainers use

    return safetensors.torch
