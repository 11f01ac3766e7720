"""Replaces the metadata in a serialized model's header."""

from appliance.aggregation.serialization import Metadata, parse, read_layout, serialize


def with_metadata(model: bytes, metadata: Metadata) -> bytes:
    """Return the model with this metadata instead of its own. Raises RemoteError if it is malformed."""
    layout = read_layout(model)
    return serialize(parse(model, layout), layout, metadata)
