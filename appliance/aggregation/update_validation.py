"""Validation of updates before aggregation. A failed check raises RemoteError with the reason for the rejection."""

import numpy as np

from appliance.aggregation.lazy_arrays import chunk_slices, read_weights
from appliance.aggregation.serialization import Array, Arrays, model_layouts, parse
from appliance.common.errors import RemoteError
from appliance.common.zero_copy import CHUNK_BYTES, Buffer
from appliance.protocol.model_metadata import MAX_SAMPLES, ModelLayout

_FLOATS_PER_CHUNK = CHUNK_BYTES // 4


def parse_update(weights: bytes | memoryview, layout: ModelLayout) -> Arrays:
    """Return an update's tensors as finite, read-only float32 views into ``weights``.

    Raises:
        RemoteError: the bytes do not match the layout, or contain NaN or infinity.
    """
    validate_update(weights, layout)
    return parse(weights, layout)


def validate_update(content: Buffer, layout: ModelLayout) -> None:
    """Raise RemoteError unless an update matches the layout and is finite. Reads one chunk at a time."""
    for name, values in read_weights(content, layout).items():
        chunks = chunk_slices(len(values), _FLOATS_PER_CHUNK)
        if not all(is_finite(values[chunk]) for chunk in chunks):
            raise RemoteError(f"the tensor {name} holds a value that is not finite")


def validate_frozen(update: Buffer, base: Buffer, layout: ModelLayout) -> None:
    """Raise RemoteError if an update changes a tensor that its study has frozen."""
    new = read_weights(update, layout)
    old = read_weights(base, *model_layouts(layout))

    frozen_names = [tensor.name for tensor in layout if tensor.role == "frozen"]
    for name in frozen_names:
        chunks = chunk_slices(len(new[name]))
        is_unchanged = all(np.array_equal(new[name][chunk], old[name][chunk]) for chunk in chunks)
        if not is_unchanged:
            raise RemoteError(f"the study has frozen the tensor {name}, but the update changes it; name it in frozen=")


def check_samples(samples: int, max_samples: int = MAX_SAMPLES) -> None:
    """Raise RemoteError unless an update's sample count is between 1 and ``max_samples``."""
    if not 1 <= samples <= max_samples:
        raise RemoteError(f"an update must have 1 to {max_samples} samples, not {samples}")


def is_finite(array: Array) -> bool:
    """Return whether all values are finite. min and max propagate NaN and infinity without a temporary array."""
    if array.size == 0:
        return True
    return bool(np.isfinite(array.min()) and np.isfinite(array.max()))
