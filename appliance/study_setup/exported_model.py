"""Converts a committed model to a file for ``load_state_dict``, and a state dict's file to an initial model."""

from collections.abc import Iterable, Mapping
from typing import TypedDict

import msgspec
import numpy as np
import safetensors

from appliance.aggregation.model_description import DESCRIPTION_KEY
from appliance.aggregation.serialization import (
    Array,
    read_metadata,
    serialize_arrays,
)
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer

_SOURCE_KEY = "exported_from"
"""Metadata of a converted model: the digest of the committed model."""
_ADDED_KEY = "exported_with"
"""Metadata of a converted model: the names of the tensors that the committed model lacks, as JSON."""
_DTYPES = {
    "F64": "<f8",
    "F32": "<f4",
    "F16": "<f2",
    "BF16": "<u2",
    "BOOL": "?",
    "U8": "u1",
    "I8": "<i1",
    "I16": "<i2",
    "I32": "<i4",
    "I64": "<i8",
}
"""The NumPy dtype in which each safetensors dtype is read."""


class _StoredTensor(TypedDict):
    """A tensor as ``safetensors.deserialize`` returns it."""

    dtype: str
    shape: list[int]
    data: bytearray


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


def to_initial_model(file: bytes, *, keeps_added_tensors: bool) -> bytes:
    """Return a safetensors file in float32, as an initial model.

    An export adds the tensors that a task's sites don't exchange. ``keeps_added_tensors`` says whether they stay.
    """
    try:
        metadata = read_metadata(file)
        added_json = metadata.pop(_ADDED_KEY, "[]")
        added = msgspec.json.decode(added_json, type=set[str])
        stored = safetensors.deserialize(file)  # type: ignore[no-untyped-call]  # the library has no annotation
    except (RemoteError, msgspec.MsgspecError, safetensors.SafetensorError):
        return file  # the trainer reports a malformed model

    dtypes = {tensor["dtype"] for _, tensor in stored}
    has_unknown_dtype = any(dtype not in _DTYPES for dtype in dtypes)
    is_already_suitable = dtypes == {"F32"} and not added
    if has_unknown_dtype or is_already_suitable:
        return file

    if added and keeps_added_tensors:
        metadata.pop(DESCRIPTION_KEY, None)  # the description covers the file without the added tensors
    arrays = {name: _to_float32(tensor) for name, tensor in stored if keeps_added_tensors or name not in added}
    return serialize_arrays(arrays, metadata)


def _to_float32(tensor: _StoredTensor) -> Array:
    dtype = _DTYPES[tensor["dtype"]]
    values = np.frombuffer(tensor["data"], dtype).reshape(tensor["shape"])
    if tensor["dtype"] == "BF16":  # the upper half of a float32
        bits = values.astype("<u4") << 16
        return np.asarray(bits).view("<f4")

    with np.errstate(over="ignore"):  # the trainer reports a value that is not finite
        return values.astype("<f4", copy=False)
