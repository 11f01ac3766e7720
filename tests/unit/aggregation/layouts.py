"""Small models and helpers for the aggregation tests."""

import numpy as np
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from appliance.aggregation.lazy_arrays import Weights, chunk_slices, flatten_arrays
from appliance.aggregation.serialization import Arrays, element_count
from appliance.federation.sealed.compression import parse_encoded
from appliance.protocol.model_metadata import Encoding, ModelLayout, TensorLayout

SMALL: ModelLayout = (
    TensorLayout("a.bias", "F32", (3,)),
    TensorLayout("a.weight", "F32", (3, 2)),
    TensorLayout("scale", "F32", ()),
)


def random_model(seed: int, layout: ModelLayout = SMALL) -> Arrays:
    """Return normally distributed tensors of a layout."""
    rng = np.random.default_rng(seed)
    return {
        tensor.name: rng.standard_normal(tensor.shape).astype(np.float32).reshape(tensor.shape) for tensor in layout
    }


def decode(content: bytes, base: Arrays, layout: ModelLayout, encoding: Encoding) -> Arrays:
    """Decode a compressed update into its tensors. Raises RemoteError."""
    return materialize(parse_encoded(content, layout, encoding).decode(flatten_arrays(base)), layout)


def materialize(weights: Weights, layout: ModelLayout) -> Arrays:
    """Read lazily loaded weights chunk by chunk into complete tensors."""
    arrays: Arrays = {}
    for tensor in layout:
        values = weights[tensor.name]
        assert len(values) == element_count(tensor)
        flat = np.empty(len(values), np.float32)
        for chunk in chunk_slices(len(values)):
            flat[chunk] = values[chunk]
        arrays[tensor.name] = flat.reshape(tensor.shape)
    return arrays


def models(elements: st.SearchStrategy[float]) -> st.SearchStrategy[Arrays]:
    """Return a Hypothesis strategy for models with the small layout."""
    return st.fixed_dictionaries(
        {tensor.name: hnp.arrays(np.float32, tensor.shape, elements=elements) for tensor in SMALL}
    )
