"""Finds the tensors that a state dict has under several names, so that each is sent once."""

from collections.abc import Hashable, Mapping
from typing import Any

import numpy as np

from appliance.common.errors import OperatorError
from appliance.site.float32_conversion import to_float32


def find_tied(weights: Mapping[str, Any]) -> dict[str, str]:
    """Map each further name of a tensor to its first name."""
    first_names: dict[Hashable, str] = {}
    tied = {}
    for name, value in weights.items():
        memory = _memory_of(value)
        if memory is None:
            continue
        first_name = first_names.setdefault(memory, name)
        # A state dict has a view for each name. One object under two names may only be a common initial value.
        if weights[first_name] is not value:
            tied[name] = first_name
    return tied


def without_tied(weights: Mapping[str, Any], tied: Mapping[str, str]) -> dict[str, Any]:
    """Return the weights without the further names. Raises OperatorError if that would drop other values."""
    for name, first_name in tied.items():
        if name in weights and first_name in weights and not _are_equal(name, weights[name], weights[first_name]):
            raise OperatorError(
                f"the tensors {first_name} and {name} differ, but share their memory in the study's initial model",
                remedy="if they are separate tensors, start a study whose initial model has copies of them",
            )
    return {name: value for name, value in weights.items() if name not in tied}


def _are_equal(name: str, value: Any, other: Any) -> bool:
    memory = _memory_of(value)
    if memory is not None and memory == _memory_of(other):
        return True
    return np.array_equal(to_float32(name, value), to_float32(name, other), equal_nan=True)


def _memory_of(value: Any) -> Hashable | None:
    """Return what two views of the same values have in common; None if that is unknown."""
    if isinstance(value, np.ndarray) and value.size:
        return value.ctypes.data, value.shape, value.strides, value.dtype
    try:
        address = value.data_ptr()
        return (address, value.device, value.shape, value.stride(), value.dtype) if address else None
    except (AttributeError, RuntimeError):  # no PyTorch tensor, or one without a storage of its own
        return None
