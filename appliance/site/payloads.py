"""Encodes and decodes the client's payloads: weights and metrics."""

import json
import math
import sys
from collections.abc import Mapping
from typing import Any

import safetensors.numpy

from appliance.common.errors import OperatorError
from appliance.site.float32_conversion import to_float32

STRATEGY_PREFIX = "aggregation."
"""Tensors whose names begin with this belong to the aggregation strategy, not to the network."""


def network_in(content: bytes) -> dict[str, Any]:
    """Load a model's tensors, excluding strategy state: PyTorch tensors if torch is imported, else NumPy arrays."""
    library = _safetensors_torch() if "torch" in sys.modules else safetensors.numpy
    return {name: tensor for name, tensor in library.load(content).items() if not name.startswith(STRATEGY_PREFIX)}


def encode_weights(weights: Mapping[str, Any] | bytes) -> bytes:
    if isinstance(weights, bytes):
        return weights
    return bytes(safetensors.numpy.save({name: to_float32(name, value) for name, value in weights.items()}))


def find_layout_difference(own: bytes, other: bytes) -> str:
    """Describe a tensor in which another model differs from this program's; empty if there is none."""
    own_shapes, other_shapes = _shapes(own), _shapes(other)
    for name in sorted(own_shapes | other_shapes):
        here, there = (shapes.get(name, "absent") for shapes in (own_shapes, other_shapes))
        if here != there:
            return f"the tensor {name} is {there} in the study, and {here} in this program"
    return ""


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


def _shapes(content: bytes) -> dict[str, list[int]]:
    header = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])
    header.pop("__metadata__", None)
    return {name: tensor["shape"] for name, tensor in header.items() if not name.startswith(STRATEGY_PREFIX)}


def _safetensors_torch() -> Any:
    import safetensors.torch  # noqa: PLC0415 - imports torch, which not all trainers use

    return safetensors.torch
