"""The settings of gradient-boosted trees, which nodes need as well as trainers."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from appliance.protocol.settings import Section

MAX_DEPTH = 6

Direction = Literal["increasing", "decreasing"]
Directions = Mapping[int, int]
"""The monotone constraints by feature index: 1 for increasing, and -1 for decreasing."""


class TreeSettings(Section, frozen=True):
    """The table ``task.options.trees``.

    Attributes:
        learning_rate: the factor for each tree's leaf values (shrinkage).
        l2: the L2 regularization of the leaf values; halved with more than two classes.
        monotone: the direction in which the prediction may move as a numeric feature rises, by the feature's name.
    """

    learning_rate: Annotated[float, Meta(gt=0, le=0.25)] = 0.1
    max_depth: Annotated[int, Meta(ge=1, le=MAX_DEPTH)] = MAX_DEPTH
    l2: Annotated[float, Meta(ge=1, le=1e9)] = 4.0
    monotone: Annotated[dict[str, Direction], Meta(min_length=1)] | UnsetType = UNSET


def feature_directions(monotone: Mapping[str, Direction], numbers: Sequence[object]) -> Directions:
    """Return the constraints by feature index, given the names of the numeric features."""
    directions = {}
    for feature, name in enumerate(numbers):
        if isinstance(name, str) and name in monotone:
            directions[feature] = 1 if monotone[name] == "increasing" else -1
    return directions
