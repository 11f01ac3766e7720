"""The study key ``task.options.expect``: the unit and the valid range of numeric columns."""

import math
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType, field

from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Section

DATE_UNIT = "date"
"""The unit of a column of dates, which are read as days since 1970. A site with bare numbers must convert them."""
RANGE_RISK = (
    "If two studies accept slightly different ranges of a column (expect), comparing them reveals the values that "
    "only one of them accepts."
)


class Expectation(Section, frozen=True):
    """A column's unit, and the inclusive bounds of its valid values in that unit."""

    unit: Annotated[str, Meta(min_length=1, max_length=40)] | UnsetType = UNSET
    low: float | UnsetType = field(default=UNSET, name="from")
    high: float | UnsetType = field(default=UNSET, name="to")

    @property
    def has_range(self) -> bool:
        return self.low is not UNSET or self.high is not UNSET

    @property
    def is_date(self) -> bool:
        return self.unit == DATE_UNIT

    @property
    def limits(self) -> tuple[float, float]:
        """The lower and the upper bound; infinite if unset."""
        low = -math.inf if self.low is UNSET else self.low
        high = math.inf if self.high is UNSET else self.high
        return low, high

    def describe(self) -> str:
        """Return a text such as "in kg from 25 to 300"."""
        parts = []
        if self.is_date:
            parts.append("as a date")
        elif self.unit:
            parts.append(f"in {escape_unprintable(self.unit)}")
        if self.low is not UNSET:
            parts.append(f"from {self.low:.12g}")
        if self.high is not UNSET:
            preposition = "up to" if self.low is UNSET else "to"
            parts.append(f"{preposition} {self.high:.12g}")
        return " ".join(parts)


def has_range(expect: object) -> bool:
    """Return whether a study's key ``expect`` bounds any column. A study under review may have any value there."""
    if not isinstance(expect, dict):
        return False
    entries = [entry for entry in expect.values() if isinstance(entry, dict)]
    return any("from" in entry or "to" in entry for entry in entries)


def describe_expectations(expectations: Mapping[str, Expectation]) -> str:
    """Return a text such as "age from 18; weight in kg"."""
    return "; ".join(f"{escape_unprintable(name)} {expectations[name].describe()}" for name in sorted(expectations))


def expectation_errors(expectations: Mapping[str, Expectation], numbers: Collection[str]) -> Iterator[str]:
    """Yield an error for each invalid entry. ``numbers`` has the file's columns that the study reads as numbers."""
    for name, expectation in expectations.items():
        key = f"expect.{escape_unprintable(name)}"
        low, high = expectation.limits
        if name not in numbers:
            yield f"{key}: must be a column that the study reads as numbers, and neither derived nor in categories"
        elif expectation == Expectation():
            yield f'{key}: must state a unit or a range, such as {{ unit = "kg", from = 25, to = 300 }}'
        elif not low < high:
            yield f"{key}: from must be less than to"
