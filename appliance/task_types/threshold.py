"""The option ``task.options.threshold`` of the built-in classifiers."""

from collections.abc import Sequence
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from appliance.common.errors import OperatorError

Threshold = Annotated[float, Meta(gt=0, lt=1)]
"""The probability from which the second of two classes is predicted."""


def validate_threshold(threshold: float | UnsetType, classes: Sequence[str]) -> None:
    """Raise OperatorError if a task with these classes can't apply its threshold."""
    if threshold is UNSET or len(classes) == 2:
        return
    kind = f"has {len(classes)}" if classes else "is a regression"
    raise OperatorError(f"task.options.threshold: needs two classes, and this study {kind}", remedy="remove it")
