"""The settings of gradient-boosted trees, which nodes need as well as trainers."""

from typing import Annotated

from msgspec import Meta

from appliance.protocol.settings import Section

MAX_DEPTH = 6


class TreeSettings(Section, frozen=True):
    """The table ``task.options.trees``.

    Attributes:
        learning_rate: the factor for each tree's leaf values (shrinkage).
        l2: the L2 regularization of the leaf values; halved with more than two classes.
    """

    learning_rate: Annotated[float, Meta(gt=0, le=0.25)] = 0.1
    max_depth: Annotated[int, Meta(ge=1, le=MAX_DEPTH)] = MAX_DEPTH
    l2: Annotated[float, Meta(ge=1, le=1e9)] = 4.0
