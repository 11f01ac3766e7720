"""Gives an export the infinities of the ranges that training has left empty, for which a model has zeros."""

from collections.abc import Mapping

import numpy as np

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.study_setup.tensor_file import StoredTensor


def restore_infinities(tensors: Mapping[str, StoredTensor], metadata: Mapping[str, str]) -> dict[str, StoredTensor]:
    """Return the tensors to replace, given a model's float32 tensors and its metadata. Raises RemoteError."""
    restored = {}
    for minimum, maximum in ScriptMetadata.decode(metadata).ranges:
        if _is_zero(tensors.get(minimum)) and _is_zero(tensors.get(maximum)):
            restored[minimum] = tensors[minimum].converted("F32", lambda values: np.full_like(values, np.inf))
            restored[maximum] = tensors[maximum].converted("F32", lambda values: np.full_like(values, -np.inf))
    return restored


def _is_zero(tensor: StoredTensor | None) -> bool:
    return tensor is not None and not np.frombuffer(tensor.content[:], "<f4").any()
