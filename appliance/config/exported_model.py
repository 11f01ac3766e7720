"""Converts a committed model to a file for ``load_state_dict``, and such a file back to an initial model."""

from collections.abc import Iterable, Mapping

import msgspec
import numpy as np
import safetensors

from appliance.aggregation.serialization import (
    Arrays,
    parse_model,
    read_metadata,
    read_network_layout,
    serialize_arrays,
)
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer

_SOURCE_KEY = "exported_from"
"""Metadata of a converted model: the digest of the committed one."""
_ADDED_KEY = "exported_with"
"""Metadata of a converted model: the names of the tensors that the committed one lacks, as JSON."""


def network_arrays(model: bytes) -> Arrays:
    """Return the tensors of a committed model, without the server optimizer's state. Raises RemoteError."""
    layout = read_network_layout(model)
    arrays = parse_model(model, layout)
    return {tensor.name: arrays[tensor.name] for tensor in layout}


def converted_metadata(metadata: Mapping[str, str], source: Digest, added: Iterable[str]) -> dict[str, str]:
    """Return the metadata of a converted model, given that of the committed model ``source``."""
    return {**metadata, _SOURCE_KEY: source, _ADDED_KEY: msgspec.json.encode(sorted(added)).decode()}


def source_digest(model: Buffer) -> Digest | None:
    """Return the digest of the committed model that a file says it was converted from. Nothing verifies that."""
    try:
        return read_metadata(model).get(_SOURCE_KEY)
    except RemoteError:
        return None  # the trainer reports a malformed model


def without_added_tensors(model: bytes) -> bytes:
    """Return a model file without the tensors that its export added, which sites don't exchange."""
    try:
        metadata = read_metadata(model)
        added = msgspec.json.decode(metadata.pop(_ADDED_KEY, "null"), type=set[str] | None)
        if added is None:
            return model
        stored = safetensors.deserialize(model)  # type: ignore[no-untyped-call]  # the library has no annotation
        tensors = {name: tensor for name, tensor in stored if name not in added}
    except (RemoteError, msgspec.MsgspecError, safetensors.SafetensorError):
        return model  # the trainer reports a malformed model
    if any(tensor["dtype"] != "F32" for tensor in tensors.values()):
        return model
    arrays = {name: np.frombuffer(each["data"], np.float32).reshape(each["shape"]) for name, each in tensors.items()}
    return serialize_arrays(arrays, metadata)
