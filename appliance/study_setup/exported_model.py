"""Converts a committed model to a file for ``load_state_dict``, and a state dict's file to an initial model."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.model_description import DESCRIPTION_KEY
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import Array, read_metadata
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer
from appliance.study_setup.tensor_file import DTYPES, StoredTensor, compose_file, read_tensors

_SOURCE_KEY = "exported_from"
"""Metadata of a converted model: the digest of the committed model."""
_ADDED_KEY = "exported_with"
"""Metadata of a converted model: the names of the tensors that the committed model lacks, as JSON."""


def converted_metadata(metadata: Mapping[str, str], source: Digest, added: Iterable[str]) -> dict[str, str]:
    """Return the metadata of a converted model.

    Args:
        metadata: the metadata of the committed model.
        source: the digest of the committed model.
        added: the names of the tensors that the conversion added.
    """
    added_json = msgspec.json.encode(sorted(added)).decode()
    return {**metadata, _SOURCE_KEY: source, _ADDED_KEY: added_json}


def source_digest(model: Buffer) -> Digest | None:
    """Return the digest of the committed model that a file says it was converted from. Nothing verifies that."""
    try:
        return read_metadata(model).get(_SOURCE_KEY)
    except RemoteError:
        return None  # the trainer reports a malformed model


def to_initial_model(file: Buffer, *, keeps_added_tensors: bool) -> Buffer:
    """Return a safetensors file in float32, as an initial model. Its tensors are converted when they are read.

    An export adds the tensors that a task's sites don't exchange. ``keeps_added_tensors`` says whether they stay.
    """
    try:
        metadata = read_metadata(file)
        added_json = metadata.pop(_ADDED_KEY, "[]")
        added = msgspec.json.decode(added_json, type=set[str])
        stored = read_tensors(file)
        ranges = ScriptMetadata.decode(metadata).ranges
    except (RemoteError, msgspec.MsgspecError):
        return file  # the trainer reports a malformed model

    dtypes = {tensor.dtype for tensor in stored.values()}
    has_unknown_dtype = any(dtype not in DTYPES for dtype in dtypes)
    is_already_suitable = dtypes == {"F32"} and not added and not ranges
    if has_unknown_dtype or is_already_suitable:
        return file

    if added and keeps_added_tensors:
        metadata.pop(DESCRIPTION_KEY, None)  # the description covers the file without the added tensors
    kept = [name for name in stored if keeps_added_tensors or name not in added]
    tensors = {name: _to_float32(stored[name]) for name in kept}
    for minimum, maximum in ranges:  # an export has the infinities of an empty range, and a study's model has zeros
        if _has_only(tensors.get(minimum), np.inf) and _has_only(tensors.get(maximum), -np.inf):
            tensors[minimum] = tensors[minimum].converted("F32", np.zeros_like)
            tensors[maximum] = tensors[maximum].converted("F32", np.zeros_like)
    return compose_file(tensors, metadata)


def _has_only(tensor: StoredTensor | None, value: float) -> bool:
    return tensor is not None and bool((np.frombuffer(tensor.content[:], "<f4") == value).all())


def _to_float32(tensor: StoredTensor) -> StoredTensor:
    if tensor.dtype == "F32":
        return tensor
    if tensor.dtype == "BF16":
        return tensor.converted("F32", _from_bfloat16_bits)
    return tensor.converted("F32", _cast_to_float32)


def _from_bfloat16_bits(values: NDArray[np.uint16]) -> Array:
    bits = values.astype("<u4") << 16  # the upper half of a float32
    return bits.view("<f4")


def _cast_to_float32(values: NDArray[Any]) -> Array:
    with np.errstate(over="ignore"):  # the trainer reports a value that is not finite
        return values.astype("<f4")
