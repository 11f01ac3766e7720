"""The response of ``GET /v1/importance``."""

from msgspec import Struct

from appliance.common.ids import Version


class ColumnCurve(Struct, frozen=True, kw_only=True):
    """What one column adds to the logits of private trees.

    Attributes:
        edges: for a numeric column, the inclusive upper bound of each interval but the last; None for a category.
        labels: for a category, the name of each group of values; otherwise empty.
        effects: by class, the effect of a missing value, and then that of each interval or group. Of two classes,
            only the last has effects.
    """

    column: str
    edges: list[float] | None
    labels: list[str]
    effects: dict[str, list[float]]


class Importance(Struct, frozen=True):
    """The columns of a study's trees, the most important first.

    Attributes:
        features: each column's name, and its share of the gain.
        curves: empty unless all trees are private.
    """

    version: Version | None
    features: list[tuple[str, float]]
    trees: int = 0
    curves: list[ColumnCurve] = []
