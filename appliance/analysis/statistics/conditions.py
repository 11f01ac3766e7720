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
_MAX_NUMBER = 1e300
_SECONDS_PER_DAY = 86_400
_DAY = re.compile(r"\d{4}-\d\d-\d\d")


class Range(Struct, frozen=True):
    """The inclusive bounds ``from`` and ``to``."""

    low: Bound | None = None
    high: Bound | None = None

    @property
    def limits(self) -> tuple[float, float]:
        """The lower and upper bound as numbers; infinite if unset. A day as the upper bound includes the whole day."""
        low = -math.inf if self.low is None else to_number(self.low)
        high = math.inf if self.high is None else to_number(self.high)
        if isinstance(self.high, str) and _DAY.fullmatch(self.high):
            high = math.nextafter(high + 1, -math.inf)  # the last moment before the next day
        return low, high


Condition = Range | list[Value]


def format_value(value: Value) -> str:
    """Format a value as in a study file, without quotes."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def is_number(value: object) -> bool:
    if isinstance(value, bool):
        return False
    return isinstance(value, int | float) and abs(value) < _MAX_NUMBER


def is_value_list(values: object) -> bool:
    """Return whether ``values`` is a list of one or more strings, booleans or numbers."""
    if not isinstance(values, list) or not values:
        return False
    return all(isinstance(value, str | bool) or is_number(value) for value in values)


def to_number(bound: Any) -> float:
    """Return a number, or a date as days since 1970; NaN for anything else."""
    if isinstance(bound, str) and _DAY.match(bound):
        with contextlib.suppress(ValueError):
            moment = datetime.fromisoformat(bound)
            if moment.tzinfo is None:
                moment = moment.replace(tzinfo=UTC)
            return moment.timestamp() / _SECONDS_PER_DAY

    return float(bound) if is_number(bound) else math.nan


def is_local_time(bound: object) -> bool:
    """Return whether a valid bound is a date or time without a zone, which applies in the zone of its column."""
    return isinstance(bound, str) and datetime.fromisoformat(bound).tzinfo is None


def parse_conditions(where: Mapping[str, Any]) -> dict[str, Condition]:
    """Return the conditions by sorted column. Raises ValueError, whose text begins with the key."""
    return {column: _parse_condition(column, condition) for column, condition in sorted(where.items())}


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

    parsed = Range(low=condition.get("from"), high=condition.get("to"))
    low, high = parsed.limits
    if low > high:
        raise ValueError(f"where.{column}: from is greater than to, so no row matches")
    return parsed


def bounds_of(condition: Condition) -> list[Value]:
    """Return the values that a condition names."""
    if isinstance(condition, list):
        return condition
    return [bound for bound in (condition.low, condition.high) if bound is not None]


def describe_conditions(where: Mapping[str, Condition]) -> str:
    return ", and ".join(_describe_condition(column, condition) for column, condition in where.items())


def _describe_condition(column: str, condition: Condition) -> str:
    if not isinstance(condition, Range):
        alternatives = " or ".join(format_value(value) for value in condition)
        return f"{column} is {alternatives}"

    text = column
    if condition.low is not None:
        text += f" from {condition.low}"
    if condition.high is not None:
        text += f" to {condition.high}"
    return text
