"""Applies an analysis's ``per_person`` to a site's tables. The texts stay at the site."""

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.options import PerPerson
from appliance.common.absence_reasons import format_names
from appliance.common.data_problems import DataError
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.cell_hashes import Hashes, splitmix64
from appliance.tables.identifiers import declared_id, suggest_identifiers
from appliance.tables.person_rows import NO_PERSON, has_repeats, keep_first, number_persons, varies_within
from appliance.tables.row_identity import identifying_columns, row_hashes
from appliance.tables.table import Table
from appliance.trainer.evaluation.key_arrays import earlier_copies


def select_rows(
    tables: Sequence[Table], rule: PerPerson, cohort: Columns, order: NDArray[np.float64]
) -> tuple[NDArray[np.int64], list[str]]:
    """Return the indices of one row of the cohort for each person, and warnings. Raises OperatorError.

    ``order`` has the values of ``rule.order`` in all rows.
    """
    keys = {name: number_persons(tables, name) for name in _find_key_columns(tables[0], rule)}
    rows = cohort.index
    if any(has_repeats(persons[rows]) for persons in keys.values()):
        ascending = -order if rule.last else order  # a missing value sorts last in both
        rows = rows[np.lexsort((hash_rows(tables)[rows], ascending[rows]))]

    warnings: list[str] = []
    for name, persons in keys.items():
        count = len(rows)
        rows = keep_first(persons, rows)
        if name != next(iter(keys)) and len(rows) < count:
            warnings.append(
                f"{count - len(rows)} persons are left out, because they lack {name} or share it with another"
            )
        warnings += _describe_losses(name, persons[cohort.index], rule, cohort)
    return rows, [escape_unprintable(text) for text in warnings]


def _find_key_columns(table: Table, rule: PerPerson) -> list[str]:
    """The declared identifier applies too, so that a study can't pass visits off as persons."""
    names = list(table.find_columns([rule.id]))
    if table.mapping.id and not (names and table.mapping.is_id(rule.id)):
        names.insert(0, declared_id(table))

    if not names and table.mapping.id is None:
        text = (
            f"{table.file.path} has no column {rule.id}, by which the study keeps one row for each person. "
            'In node.toml, under this data, set id = "COLUMN", or id = false if each row is another person'
        )
        raise DataError(escape_unprintable(text), "missing-column")
    return names


def hash_rows(tables: Sequence[Table]) -> Hashes:
    """Hash all cells, so that every study keeps the same row. Equal rows are numbered, to give each the same chance."""
    hashes = np.concatenate([row_hashes(table, identifying_columns(table)) for table in tables])
    return splitmix64(hashes + earlier_copies(hashes).astype(np.uint64))


def _describe_losses(name: str, persons: NDArray[np.int64], rule: PerPerson, cohort: Columns) -> Iterator[str]:
    if unknown := np.count_nonzero(persons == NO_PERSON):
        yield f"{unknown} rows without {name} are left out; give each of them an identifier"
    if rule.order or not has_repeats(persons):
        return

    options = cohort.options
    read = set[str]()
    for analysis in options.analyses:
        read.update(options.used_columns(analysis), options.required_columns(analysis))
    if varying := sorted(column for column in read if varies_within(persons, cohort[column])):
        yield (
            f"the rows of one {name} differ in {format_names(varying)}, but the study keeps an arbitrary one; "
            "ask its author for first or last in per_person"
        )


def describe_repeats(tables: Sequence[Table], rows: NDArray[np.int64]) -> str:
    """Return a warning if a person has several of these rows; otherwise an empty string. Raises OperatorError."""
    declared = declared_id(tables[0])
    for name in [declared] if declared else suggest_identifiers(tables[0]):
        is_everywhere = all(table.find_columns([name]) for table in tables)
        if is_everywhere and has_repeats(number_persons(tables, name)[rows]):
            return (
                f"The minimum of {MIN_ROWS} protects no person: the study counts rows, and at this site one {name} has "
                "several. The result can show one person's values. Ask for a study that keeps one row for each person."
            )
    return ""
