"""Turns the conditions of ``study new --where`` into a study's ``where``."""

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from appliance.analysis.statistics.conditions import (
    Condition,
    Range,
    bounds_of,
    describe_conditions,
    parse_conditions,
    to_number,
)
from appliance.common.errors import OperatorError
from appliance.common.toml_text import Value
from appliance.drafting.columns import Column, Kind, has_identifier_name
from appliance.drafting.questions import find_value
from appliance.tables.value_matching import code_value, normalize_value

_CONDITION = re.compile(r"(?P<column>.*?[^<>=!\s])\s*(?P<operator>>=|<=|==?)\s*(?P<value>[^=\s].*)")
_PLAIN_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,14}")
_BOUND_KEYS = {">=": "from", "<=": "to"}


@dataclass(frozen=True, slots=True)
class Cohort:
    """A study's selection of rows. The methods raise OperatorError.

    Attributes:
        where: a list of values or a range for each column; empty for all rows.
    """

    where: dict[str, Value]
    warnings: list[str] = field(default_factory=list)

    @classmethod
    def parse(cls, conditions: Sequence[str], study_name: Callable[[str], str]) -> "Cohort":
        """Parse conditions such as ``age>=65``. ``study_name`` returns the study's name for a column."""
        ranges: dict[str, dict[str, Value]] = {}
        lists: dict[str, list[Value]] = {}
        for condition in dict.fromkeys(conditions):
            match = _CONDITION.fullmatch(condition.strip())
            if match is None:
                raise OperatorError(
                    f"--where: must be 'COLUMN>=BOUND', 'COLUMN<=BOUND' or 'COLUMN=VALUE', in quotes; not {condition}"
                )

            name = study_name(match["column"])
            key = _BOUND_KEYS.get(match["operator"])
            if key is None:
                lists.setdefault(name, []).extend(parse_integers([match["value"]]))
            elif key in ranges.setdefault(name, {}):
                raise OperatorError(f"--where: {name} has {match['operator']} twice", remedy="remove one")
            else:
                ranges[name][key] = _parse_bound(match["value"])

        if both := ranges.keys() & lists.keys():
            raise OperatorError(f"--where: {min(both)} has both a range and values", remedy="remove one")
        where: dict[str, Value] = {**ranges, **lists}
        try:
            parse_conditions(where)
        except ValueError as error:
            raise OperatorError(f"--{error}") from None
        return cls(where=where)

    def within(self, wider: Mapping[str, Any]) -> "Cohort":
        """Return the rows that also meet a study's ``where``."""
        where: dict[str, Value] = {**wider, **self.where}
        outer = parse_conditions(wider)
        for name, condition in parse_conditions(self.where).items():
            if name not in outer:
                continue
            where[name] = _intersect(outer[name], condition)
            if not where[name]:
                raise OperatorError(f"--where: the model's cohort has no such {name}: {describe_conditions(outer)}")
        return Cohort(where=where)

    def has_range(self, name: str) -> bool:
        return isinstance(self.where.get(name), dict)

    def has_one_value(self, name: str) -> bool:
        return len(self._values(name)) == 1

    def require_varying(self, label: str, classes: Sequence[str]) -> None:
        """Reject a condition that leaves at most one value of the label. ``classes`` is empty for a number."""
        condition = parse_conditions(self.where).get(label)
        is_constant = self.has_one_value(label)
        if isinstance(condition, Range):
            low, high = condition.limits
            is_constant = low == high
            if classes:
                selected = [value for value in classes if _may_be_within(value, low, high)]
                is_constant = len(selected) <= 1
        if is_constant:
            raise OperatorError(
                f"--where leaves at most one value of the label {label}", remedy="remove that condition"
            )

    def require_suitable(self, name: str, kind: Kind, *, is_id: bool = False) -> None:
        """Reject a condition that a column of this kind can't meet, or that selects individuals."""
        if is_id or (kind == Kind.IDENTIFIER and has_identifier_name(name)):
            raise OperatorError(
                f"--where: {name} is an identifier, so it would select individuals", remedy="use another column"
            )
        if kind not in {Kind.NUMBER, Kind.DATE}:
            return

        for given in bounds_of(parse_conditions(self.where)[name]):
            bound = _parse_bound(str(given))
            if isinstance(bound, str):
                if kind == Kind.NUMBER:
                    raise OperatorError(f"--where: {name} holds numbers; instead of {bound}, write a number")
            elif kind == Kind.DATE:
                raise OperatorError(
                    f"--where: {name} holds dates; instead of {bound}, write a date such as 2024-01-31. For durations, "
                    "add the days to task.options.where in the study's file"
                )

    def _values(self, name: str) -> list[str]:
        condition = self.where.get(name)
        if isinstance(condition, list):
            return [str(value) for value in condition]
        return []

    def unseen_values(self, name: str, known: Sequence[str]) -> list[str]:
        codes = {code_value(normalize_value(value)) for value in known}
        return [value for value in self._values(name) if code_value(normalize_value(value)) not in codes]

    def warn_of_unseen_values(self, name: str, unseen: Sequence[str], origin: str) -> None:
        """Warn of the selected values that ``origin`` lacks, if there are any."""
        if unseen:
            self.warnings.append(
                f"{name} = {' or '.join(unseen)} is not in {origin}, so --where may select no row there. Check the "
                "spelling, and the site's codes."
            )

    def adapt_to(self, column: Column) -> None:
        """Rewrite a condition as an analysis needs it: with numbers, or with the values that its category lists."""
        name = column.name
        condition = parse_conditions(self.where)[name]
        if column.kind != Kind.CATEGORY:
            if not isinstance(condition, Range):
                self.where[name] = [_parse_bound(value) for value in self._values(name)]
            return

        if isinstance(condition, Range):
            low, high = condition.limits
            selected = [value for value in column.values if low <= to_number(_parse_bound(value)) <= high]
        else:
            selected = [find_value(column.values, value, "--where") for value in self._values(name)]
        if not selected:
            raise OperatorError(f"--where: the range of {name} has none of its values, {', '.join(column.values)}")
        self.where[name] = parse_integers(selected)

    def restrict(self, column: Column) -> Column:
        """Return an adapted category with only its selected values, and any other column unchanged."""
        selected = self._values(column.name)
        if not selected:
            return column
        return replace(column, values=[value for value in column.values if value in selected])

    def report(self) -> Iterator[tuple[str, str]]:
        if self.where:
            yield "cohort", describe_conditions(parse_conditions(self.where))


def parse_integers(values: Sequence[str]) -> list[Value]:
    """Return plain whole numbers as numbers, which is how a study's other keys will name them."""
    return [int(value) if _PLAIN_INTEGER.fullmatch(value) else value for value in values]


def _intersect(first: Condition, second: Condition) -> Value:
    """Return the condition that equals both together; empty if no value meets both."""
    if not isinstance(first, Range):
        return [value for value in first if _admits(second, str(value))]
    if not isinstance(second, Range):
        return _intersect(second, first)

    lower = max(first, second, key=lambda each: each.limits[0])
    upper = min(first, second, key=lambda each: each.limits[1])
    if lower.limits[0] > upper.limits[1]:
        return {}
    bounds = {"from": lower.low, "to": upper.high}
    return {key: bound for key, bound in bounds.items() if bound is not None}


def _admits(condition: Condition, value: str) -> bool:
    if isinstance(condition, Range):
        low, high = condition.limits
        return low <= to_number(_parse_bound(value)) <= high
    return code_value(normalize_value(value)) in {code_value(normalize_value(str(each))) for each in condition}


def _may_be_within(text: str, low: float, high: float) -> bool:
    try:
        return low <= to_number(_parse_bound(text)) <= high
    except OperatorError:
        return True  # the check of the column's type rejects a range of text


def _parse_bound(text: str) -> Value:
    if _PLAIN_INTEGER.fullmatch(text):
        return int(text)

    bound: Value
    try:
        bound = float(text)
    except ValueError:
        bound = text
    if math.isnan(to_number(bound)):
        raise OperatorError(
            f"--where: {text} is neither a number nor a date such as 2024-01-31; a range takes >= or <="
        )
    return bound
