"""The values and conditions in ``task.options``: lists of values, and ranges of numbers or dates."""

import contextlib
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from msgspec import Struct

Value = str | int | float | bool
Bound = float | str
"""A number, or a date in ISO 8601."""
_SECONDS_PER_DAY = 86_400
_DAY = re.compile(r"\d{4}-\d\d-\d\d")


class Range(Struct, frozen=True):
    """The inclusive bounds ``from`` and ``to``."""

    low: Bound | None = None
    high: Bound | None = None

    @property
    def limits(self) -> tuple[float, float]:
        """The bounds as numbers. A last day is included to its end."""
        low, high = (to_number(each) for each in (self.low, self.high))
        if isinstance(self.high, str) and _DAY.fullmatch(self.high):
            high = math.nextafter(high + 1, -math.inf)
        return -math.inf if self.low is None else low, math.inf if self.high is None else high


Condition = Range | list[Value]


def format_value(value: Value) -> str:
    """Format a value as in a study file, without quotes."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e300


def is_value_list(values: object) -> bool:
    return isinstance(values, list) and bool(values) and all(isinstance(x, str | bool) or is_number(x) for x in values)


def to_number(bound: Any) -> float:
    """Return a number, or a date as days since 1970; NaN for anything else."""
    if isinstance(bound, str) and _DAY.match(bound):
        with contextlib.suppress(ValueError):
            moment = datetime.fromisoformat(bound)
            return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() / _SECONDS_PER_DAY
    return float(bound) if is_number(bound) else math.nan


def parse_conditions(where: Mapping[str, Any]) -> dict[str, Condition]:
    """Return the conditions by sorted column. Raises ValueError, whose text begins with the key."""
    return {column: _parse_condition(column, each) for column, each in sorted(where.items())}


def _parse_condition(column: str, condition: Any) -> Condition:
    if is_value_list(condition):
        return list(condition)
    if not isinstance(condition, Mapping) or not condition:
        raise ValueError(f"where.{column}: must be a list of values, or a range such as {{ from = 18, to = 65 }}")
    for key, bound in condition.items():
        if key not in {"from", "to"}:
            raise ValueError(f"where.{column}.{key}: unknown key; allowed keys: from, to")
        if math.isnan(to_number(bound)):
            raise ValueError(f'where.{column}.{key}: must be a number, or a date in quotes such as "2021-01-01"')
    parsed = Range(condition.get("from"), condition.get("to"))
    if parsed.limits[0] > parsed.limits[1]:
        raise ValueError(f"where.{column}: from is greater than to, so no row matches")
    return parsed


def bounds_of(condition: Condition) -> list[Value]:
    """Return the values that a condition names."""
    return condition if isinstance(condition, list) else [x for x in (condition.low, condition.high) if x is not None]


def describe_conditions(where: Mapping[str, Condition]) -> str:
    texts = []
    for column, condition in where.items():
        if isinstance(condition, Range):
            bounds = (("from", condition.low), ("to", condition.high))
            texts.append(" ".join([column, *(f"{key} {bound}" for key, bound in bounds if bound is not None)]))
        else:
            texts.append(f"{column} is {' or '.join(map(format_value, condition))}")
    return ", and ".join(texts)
