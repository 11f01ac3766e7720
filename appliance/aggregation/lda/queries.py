"""What the sites sum in the three rounds that compute the layer. The base model's metadata holds the open query.

1. ``counts``: the sites' rounded sizes, and how many persons activate each feature. They limit the next sum.
2. ``moments``: each class's count and feature sums, and the features' second moments. They give the layer.
3. ``losses``: the validation loss at each temperature, which calibrates the layer (Guo et al. 2017).

docs/reference/disclosure.md says what the totals reveal.
"""

import hashlib
import math
from typing import Literal

import msgspec
import numpy as np
from msgspec import Struct

from appliance.aggregation.lda.linear_algebra import Floats
from appliance.aggregation.serialization import Metadata, read_metadata
from appliance.common.errors import RemoteError
from appliance.common.zero_copy import Buffer
from appliance.protocol.model_metadata import ModelLayout, TensorLayout
from appliance.protocol.study import Study

QUERY_KEY = "lda"
SITE_SIZES = tuple(factor << shift for shift in range(20) for factor in (2, 3))
"""The numbers of persons to which a site rounds down its size, as in ``count_rounding``."""
MAX_ACTIVE_PERSONS = 50
"""A site counts the persons that activate a feature up to this number.

After a ReLU, a feature may be 0 for all but one image, which its products with the other features would then show.
"""
TEMPERATURES = tuple(math.ldexp(factor, shift) for shift in range(8) for factor in (1.0, 1.4))

_PERSONS_PER_DIRECTION = 8
_PERSONS_PER_FEATURE = 4
"""The whole covariance is symmetric, so it has half as many values for each direction as a projection."""
_MAX_FEATURES = 2048
"""The widest layer whose whole covariance is summed. A node's time grows with the cube of this number."""


class Query(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The statistics that a round sums instead of weights.

    Attributes:
        weight, bias: the names of the layer's tensors.
        directions: the number of columns of ``projection``.
        rare: the features that take no part in the products, because too few persons activate them.
    """

    step: Literal["counts", "moments", "losses"]
    weight: str
    bias: str
    classes: int
    features: int
    directions: int = 0
    rare: tuple[int, ...] = ()

    @property
    def layout(self) -> ModelLayout:
        """The tensors of an update. As statistics, they are never compressed."""
        shapes: dict[str, tuple[int, ...]]
        if self.step == "counts":
            shapes = {"active": (self.features,), "sizes": (len(SITE_SIZES),)}
        elif self.step == "moments":
            shapes = {"counts": (self.classes,), "squares": (self.features,), "sums": (self.classes, self.features)}
            if self.directions:
                shapes["products"] = (self.features, self.directions)
        else:
            shapes = {"losses": (len(TEMPERATURES),)}
        return tuple(
            TensorLayout(name=name, dtype="F32", shape=shapes[name], role="statistic") for name in sorted(shapes)
        )

    @property
    def has_whole_covariance(self) -> bool:
        return self.directions == self.features

    def projection(self) -> Floats:
        """Return the random signs [features, directions] that project the features, unless the covariance is whole.

        All studies use the same directions. Otherwise, their sums together would reveal more of the covariance.
        """
        count = self.directions * self.features
        stream = hashlib.shake_128(b"p2pfl-node lda").digest(count)
        signs = np.where(np.frombuffer(stream, np.uint8) & 1, 1.0, -1.0)
        return signs.reshape(self.directions, self.features).T

    def without_rare(self, rows: Floats) -> Floats:
        """Return a copy of [rows, features] in which the rare features are 0."""
        masked = rows.copy()
        masked[:, list(self.rare)] = 0
        return masked

    def to_metadata(self) -> Metadata:
        return {QUERY_KEY: msgspec.json.encode(self).decode()}


def read_query(study: Study, model: Buffer) -> Query | None:
    """Return the query of the round that starts from a model; None if that round trains. Raises RemoteError."""
    if not study.computes_last_layer:
        return None
    text = read_metadata(model).get(QUERY_KEY)
    if text is None:
        return None
    try:
        return msgspec.json.decode(text, type=Query)
    except msgspec.MsgspecError:
        raise RemoteError("the model's query for its last layer can't be read") from None


def count_directions(features: int, persons: int) -> int:
    """Return how many directions of the covariance may be summed over this many persons."""
    if features <= _MAX_FEATURES and persons >= _PERSONS_PER_FEATURE * features:
        return features
    return min(persons // _PERSONS_PER_DIRECTION, features // 2, _MAX_FEATURES // 2)
