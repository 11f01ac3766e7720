"""Chooses the column that identifies the persons of a draft or a description, and applies its minimum to values."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from appliance.common.small_counts import MIN_VALUE_ROWS
from appliance.tables.identifiers import (
    count_persons,
    count_values,
    declared_id,
    describe_persons,
    find_identifiers,
    suggest_identifiers,
)
from appliance.tables.table import Table
from appliance.tables.value_matching import listed_keys, normalize_value
from appliance.trainer_jobs.job import Ask

_MAX_MISSING_SHARE = 0.05
_MAX_PERSON_SHARE = 0.25
"""A value with a larger share of the rows is a placeholder, such as 0 for an unknown person."""
_NONE = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class PersonChoice:
    """The study's name for the identifier, which is empty if there is none, and what to tell the user about it."""

    name: str = ""
    report: list[tuple[str, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def choose_person(tables: Sequence[Table], ask: Ask | None, *, label: str = "") -> PersonChoice:
    """Return the declared identifier, or else a suggestion for the first table. Raises OperatorError."""
    declaring = [table for table in tables if declared_id(table)]
    if declaring:
        name, *names = map(declared_id, declaring)
        others = sorted({other for other in names if normalize_value(other) != normalize_value(name)})
        warnings = [f"another site declares {other} as its id. Have it mapped to {name} there." for other in others]
        report = [("persons", describe_persons(table, declared_id(table))) for table in declaring]
        return PersonChoice(name=name, report=report, warnings=warnings)

    table = tables[0]
    candidates = [name for name in find_identifiers(table) if name != label]
    if not candidates:
        return PersonChoice()

    name, *others = candidates
    is_usable = all(_identifies_most_rows(each, name) for each in tables if each.find_columns([name]))
    if ask is not None:
        name = ask("Which column identifies a person?", [*candidates, _NONE], name if is_usable else _NONE)
        if name == _NONE:
            return PersonChoice()
        return PersonChoice(name=name, report=[("persons", describe_persons(table, name))])
    if not is_usable:
        text = (
            f"{name} is not used as the identifier, because many rows lack it or share one value. Each row counts as "
            f"another person, unless --group names {' or '.join(candidates)}."
        )
        return PersonChoice(warnings=[text])

    report = [("persons", f"{describe_persons(table, name)}; guessed from its name")]
    if others:
        report.append(("", f"other candidates for --group: {', '.join(others)}"))
    return PersonChoice(name=name, report=report)


def _identifies_most_rows(table: Table, name: str) -> bool:
    counts = count_values(*table.identifier_column(name))
    missing = table.num_rows - counts.total()
    largest = max(counts.values(), default=0)
    return missing <= _MAX_MISSING_SHARE * table.num_rows and largest <= _MAX_PERSON_SHARE * table.num_rows


class PersonCounter:
    """Counts the persons of a table by its identifier and by the user's ``group``, whatever the study's split."""

    def __init__(self, table: Table, group: str) -> None:
        self._table = table
        names = filter(None, [group, declared_id(table), *suggest_identifiers(table)[:1]])
        self._keys = [table.identifier_column(name)[1] for name in table.find_columns(list(names))]

    def frequent_values(self, column: str, values: Sequence[str]) -> list[str]:
        """Return the values that enough persons have for a draft to list them."""
        if not values or not self._table.find_columns([column]):
            return []

        spellings, indices = self._table.categorical_column(column, values)
        frequent = []
        for value, key in zip(values, listed_keys(values), strict=True):
            has_value = np.array([spelling == key for spelling in spellings])[indices]
            if count_persons(has_value, self._keys) >= MIN_VALUE_ROWS:
                frequent.append(value)
        return frequent
