"""Converts a committed model to a file for ``load_state_dict``, and a state dict's file to an initial model."""

from collections.abc import Iterable, Mapping
from typing import Any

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
"""Metadata of a converted model: the digest of the committed one."""
_ADDED_KEY = "exported_with"
"""Metadata of a converted model: the names of the tensors that the committed one lacks, as JSON."""
_DTYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2", "BOOL": "?", "U8": "u1"}
_DTYPES |= {f"I{8 * size}": f"<i{size}" for size in (1, 2, 4, 8)}


def converted_metadata(metadata: Mapping[str, str], source: Digest, added: Iterable[str]) -> dict[str, str]:
    """Return the metadata of a converted model, given that of the committed model ``source``."""
    return {**metadata, _SOURCE_KEY: source, _ADDED_KEY: msgspec.json.encode(sorted(added)).decode()}


def source_digest(model: Buffer) -> Digest | None:
    """Return the digest of the committed model that a file says it was converted from. Nothing verifies that."""
    try:
        return read_metadata(model).get(_SOURCE_KEY)
    except RemoteError:
        return None  # the trainer reports a malformed model


def to_initial_model(file: bytes, *, keeps_added: bool) -> bytes:
    """Return a safetensors file in float32, as an initial model.

    ``keeps_added``: whether to keep the tensors that its export added, which a task's sites don't exchange.
    """
    try:
        metadata = read_metadata(file)
        added = msgspec.json.decode(metadata.pop(_ADDED_KEY, "[]"), type=set[str])
        stored = safetensors.deserialize(file)  # type: ignore[no-untyped-call]  # the library has no annotation
    except (RemoteError, msgspec.MsgspecError, safetensors.SafetensorError):
        return file  # the trainer reports a malformed model
    dtypes = {tensor["dtype"] for _, tensor in stored}
    if not dtypes <= _DTYPES.keys() or (dtypes == {"F32"} and not added):
        return file
    if added and keeps_added:
        metadata.pop(DESCRIPTION_KEY, None)  # it describes the file without them
    arrays = {name: _to_float32(tensor) for name, tensor in stored if keeps_added or name not in added}
    return serialize_arrays(arrays, metadata)


def _to_float32(tensor: Mapping[str, Any]) -> Array:
    values = np.frombuffer(tensor["data"], _DTYPES[tensor["dtype"]]).reshape(tensor["shape"])
    if tensor["dtype"] == "BF16":  # the upper half of a float32
        return np.asarray(values.astype("<u4") << 16).view("<f4")
    with np.errstate(over="ignore"):  # the trainer reports a value that is not finite
        return values.astype("<f4", copy=False)
