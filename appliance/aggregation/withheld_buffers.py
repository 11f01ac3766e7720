"""The buffers that a script's initial model withholds, because their values may come from the starting site's data.

In their place, the model has negative zeros until the first training round, in which the sites send their own values.
All later models keep the initial model's metadata, so only these placeholders show that a model precedes that round.
"""

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.lazy_arrays import chunk_slices, read_weights
from appliance.aggregation.model_description import read_description, read_layout_with_roles
from appliance.aggregation.serialization import Array, read_layout
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.zero_copy import Buffer
from appliance.protocol.model_metadata import ModelLayout

WITHHELD_BUFFERS = "withheld-buffers"
"""The kind of the error for a model that has placeholders."""


def placeholder(shape: tuple[int, ...]) -> Array:
    return np.full(shape, -0.0, np.float32)


def find_withheld(model: Buffer) -> list[str]:
    """Return the names of the buffers for which a model has placeholders. Raises RemoteError."""
    description = read_description(model)
    if description is None:
        return []
    names = [name for name, check in description.buffers.items() if check.fill is None]
    if not names:
        return []

    weights = read_weights(model, read_layout(model))
    for name in names:
        for chunk in chunk_slices(len(weights[name])):
            values = weights[name][chunk]
            if values.any() or not np.signbit(values).all():
                return []
    return names


def require_buffers(model: Buffer) -> None:
    """Raise OperatorError if a model has placeholders, which nobody may take for its values."""
    if withheld := find_withheld(model):
        raise OperatorError(
            f"this model is from before its study's first training round, so it lacks the values of the buffer "
            f"{escape_unprintable(withheld[0])}",
            kind=WITHHELD_BUFFERS,
            remedy="use a trained version, or build the untrained model with the study's script",
        )


def read_aggregated_layout(base: Buffer) -> ModelLayout:
    """Like ``read_layout_with_roles``, with the roles by which a round on this model aggregates. Raises RemoteError.

    A withheld buffer counts as a counter. Its difference from the placeholder is no change by training, so it must not
    enter a norm, nor be scaled down or compressed.
    """
    withheld = set(find_withheld(base))
    layout = read_layout_with_roles(base)
    return tuple(replace(tensor, role="counter") if tensor.name in withheld else tensor for tensor in layout)
