"""Decides what the published description of a table may say. Runs with the trainer's permissions."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.small_counts import MIN_DESCRIBED_ROWS, MIN_VALUE_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.consent.publications import ColumnChoices, DescriptionDraft
from appliance.drafting.columns import (
    Column,
    Kind,
    has_identifier_name,
    infer_column,
    kind_elsewhere,
    listed_values,
    value_counts,
)
from appliance.drafting.descriptions.header import require_header
from appliance.drafting.descriptions.persons import Persons, find_persons
from appliance.drafting.person_choice import choose_person
from appliance.protocol.data_descriptions import (
    MAX_DESCRIBED_COLUMNS,
    MAX_NAME_CHARS,
    ColumnType,
    DataDescription,
    DescribedColumn,
)
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.identifiers import count_persons, declared_id, find_identifiers
from appliance.tables.name_patterns import name_words
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys, normalize_value
from appliance.trainer_jobs.job import Ask

_TYPES: dict[Kind, ColumnType] = {
    Kind.NUMBER: "number",
    Kind.DATE: "date",
    Kind.CATEGORY: "category",
    Kind.IDENTIFIER: "identifier",
    Kind.ROW_NUMBER: "identifier",
    Kind.EXPORT_DATE: "identifier",
    Kind.TEXT: "text",
}
_MAX_NUMERIC_VALUES = 10
"""Up to this many whole numbers may be classes. The values of any other numeric column are not listed."""
_MIN_GROUP_COVERAGE = 0.95
_IDENTIFYING_VALUE = re.compile(r"\d{4}|@")
"""Part of a serial number, a year or an e-mail address."""
_MONTH = (
    r"jan(uary?)?|feb(ruary?)?|mar(ch)?|mär(z)?|mrz|apr(il)?|ma[iy]|jun[ei]?|jul[iy]?|aug(ust)?|sep(t|tember)?"
    r"|o[ck]t(ober)?|nov(ember)?|de[cz](ember)?"
)
_DATE_FORMS = (
    r"\d+[-/. ]\w+[-/.]\d+",  # 3/3/61
    r"\b\d\d? \d\d? \d\d\b",  # 3 3 61
    r"\b\d\d?\. ?\d\d?\.",  # 5.3.
    r"\b(0[1-9]|1[0-2])/\d\d\b|\b\d\d/(0[1-9]|1[0-2])\b",  # 03/61, 25/03
    rf"\d(st|nd|rd|th)?( of)?[\W_]*({_MONTH})(?![^\W\d_])",  # 3 Mar, 3rd of March
    rf"(?<![^\W\d_])({_MONTH})[\W_]*\d",  # Mar-61
)
_DATE = re.compile("|".join(_DATE_FORMS), re.IGNORECASE)
_PERSONAL_NAME = re.compile(
    r".*name|(.* )?(doctor|physician|clinician|nurse|surgeon|provider|initials|notes?|comments?|remarks?)"
    r"|(.* )?(resident|attending|consultant|therapist|midwife|caregiver|guardian|author)"
)


@dataclass(frozen=True, slots=True)
class _Omissions:
    """Why values with enough rows are not listed.

    Attributes:
        by_key: for each key, the columns with a value that too few of its persons have.
        by_shape: the columns with a value that looks like an identifier.
    """

    by_key: dict[str, list[str]] = field(default_factory=dict)
    by_shape: list[str] = field(default_factory=list)


def describe_table(
    data: Data, choices: ColumnChoices, *, today: str, has_budget: bool, has_header: bool, ask: Ask | None = None
) -> DescriptionDraft:
    """Return the description that the operator is asked to confirm. Raises OperatorError."""
    assert data.path is not None  # noqa: S101 - a table source always has a path
    table = Table(data.path, mapping=ColumnMapping(data))
    if not has_header:
        require_header(table)

    excluded = _find_columns(table, choices.excluded, "--exclude")
    groups = _find_columns(table, choices.groups, "--group")
    wanted = [name for name in table.names if name not in excluded]
    names = [name for name in wanted if _has_usable_name(table, name)]
    if not names:
        raise OperatorError("no column is left to describe")
    if len(names) > MAX_DESCRIBED_COLUMNS:
        raise OperatorError(f"a description holds {MAX_DESCRIBED_COLUMNS} columns; leave out some with --exclude")

    rows = None if has_budget else round_rows(table.num_rows // data.shards)
    columns = [_describe_name(table, name) for name in names]
    person = declared_id(table)
    persons = Persons()
    omissions = _Omissions()
    if rows:
        # Excluded columns count too: leaving out the patient's key must not make one patient's value frequent.
        inferred = {name: infer_column(table, name, table.mapping.name_in_study(name)) for name in table.names}
        if groups and not person:
            named = inferred[groups[0]]
            # A study that splits by an incomplete column would lose the rows without a value.
            person = named.name if named.present >= _MIN_GROUP_COVERAGE * table.num_rows else ""
        else:
            person = choose_person([table], ask).name
        persons = find_persons(table, inferred, person, groups)
        for index, name in enumerate(names):
            column = inferred[name]
            if column.name in persons.identifiers:
                columns[index] = replace(columns[index], type="identifier")
            else:
                columns[index] = _describe_content(table, columns[index], column, persons.keys, omissions)

    columns = [replace(column, is_group=column.name == person) for column in columns]
    description = DataDescription(published=today, rows=rows, has_budget=has_budget, columns=tuple(columns))
    unusable = [name for name in wanted if name not in names]
    return DescriptionDraft(
        description=description,
        person=person,
        candidates=[name for name in find_identifiers(table) if name != person],
        persons=[*persons.keys],
        doubtful=persons.doubtful,
        unusable=[*unusable, *table.unreadable],
        few_persons=omissions.by_key,
        like_identifiers=omissions.by_shape,
        warnings=[str(text) for text in table.file.encoding.warnings],
    )


def round_rows(rows: int) -> int:
    """Round a row count down to two significant digits, and at least to tens; 0 for a table that is too small."""
    if rows < MIN_DESCRIBED_ROWS:
        return 0
    step: int = 10 ** max(1, len(str(rows)) - 2)
    return rows - rows % step


def _find_columns(table: Table, names: Sequence[str], option: str) -> list[str]:
    """Return the file's names for columns that are given by the file's or the study's names. Raises OperatorError."""
    found = []
    for name in names:
        spellings = {normalize_value(name), normalize_value(table.mapping.name_at_site(name) or name)}
        matches = [file_name for file_name in table.names if normalize_value(file_name) in spellings]
        if not matches:
            raise OperatorError(
                f"{option} {escape_unprintable(name)}: the table has no such column",
                remedy="see p2pfl-node data describe. If an earlier publication made this choice, withdraw that "
                "description, and publish with the other choices that data withdraw prints",
            )
        found += matches
    return found


def _has_usable_name(table: Table, file_name: str) -> bool:
    name = table.mapping.name_in_study(file_name)
    return table.is_unique_name(file_name) and name.isprintable() and len(name) <= MAX_NAME_CHARS


def _describe_name(table: Table, file_name: str) -> DescribedColumn:
    """Return what the header and node.toml say about a column."""
    name = table.mapping.name_in_study(file_name)
    units = sorted(table.mapping.conversions(name))
    return DescribedColumn(name=name, type="unknown", units=tuple(units))


def _describe_content(
    table: Table,
    described: DescribedColumn,
    column: Column,
    keys: Mapping[str, NDArray[np.int64]],
    omissions: _Omissions,
) -> DescribedColumn:
    """Add a column's type and frequent values. ``keys`` has each row's person, by each column that identifies one."""
    file_name = table.column_name_in_file(column.name)
    summary = table.summary(file_name)
    if table.num_rows - summary.missing < MIN_VALUE_ROWS:
        return described

    kind = kind_elsewhere(table, column.name) if column.kind == Kind.CONSTANT else column.kind
    described = replace(described, type=_TYPES.get(kind, "unknown"))
    if has_identifier_name(column.name) or _PERSONAL_NAME.fullmatch(name_words(column.name)):
        return described

    may_be_classes = False
    if kind == Kind.NUMBER and not described.units:
        may_be_classes = _are_few_whole_numbers(summary.values)
    if kind != Kind.CATEGORY and not may_be_classes:
        return described

    counts = value_counts(table, file_name, as_text=summary.minimum is None)
    common = Counter({value: count for value, count in counts.items() if count >= MIN_VALUE_ROWS})
    if counts.total() - common.total() < MIN_VALUE_ROWS:
        counts = common  # a few rows must not decide whether the other values are listed

    frequent = listed_values(counts)
    harmless = [value for value in frequent if _is_harmless(value)]
    if harmless != frequent:
        omissions.by_shape.append(column.name)
    if not harmless:
        return described
    return _with_values(table, described, harmless, keys, omissions)


def _are_few_whole_numbers(numbers: NDArray[np.floating]) -> bool:
    """Return whether the numbers may be classes. Fewer than ``MIN_VALUE_ROWS`` exceptions make no difference."""
    distinct, counts = np.unique(numbers, return_counts=True)
    is_rare = counts < MIN_VALUE_ROWS
    if counts[is_rare].sum() < MIN_VALUE_ROWS:
        distinct = distinct[~is_rare]
    return len(distinct) <= _MAX_NUMERIC_VALUES and bool((distinct == np.round(distinct)).all())


def _is_harmless(value: str) -> bool:
    return value.isprintable() and not _IDENTIFYING_VALUE.search(value) and not _DATE.search(value)


def _with_values(
    table: Table,
    described: DescribedColumn,
    values: list[str],
    keys: Mapping[str, NDArray[np.int64]],
    omissions: _Omissions,
) -> DescribedColumn:
    """Add the values that enough persons have, and whether enough persons have other values."""
    spellings, indices = table.categorical_column(described.name, values)
    is_other = np.array([not is_missing(spelling) for spelling in spellings])[indices]
    frequent = []
    limiting_keys = set()
    for value, listed_key in zip(values, listed_keys(values), strict=True):
        has_value = np.array([spelling == listed_key for spelling in spellings])[indices]
        if names := _keys_with_few_persons(keys, has_value):
            limiting_keys.update(names)
        else:
            frequent.append(value)
            is_other &= ~has_value

    for name in sorted(limiting_keys):
        omissions.by_key.setdefault(name, []).append(described.name)
    if not frequent:
        return described

    # Beside "no", the mere existence of another value would reveal one person's "yes".
    has_others = int(is_other.sum()) >= MIN_VALUE_ROWS and not _keys_with_few_persons(keys, is_other)
    return replace(described, values=tuple(frequent), has_other_values=has_others)


def _keys_with_few_persons(keys: Mapping[str, NDArray[np.int64]], rows: NDArray[np.bool_]) -> list[str]:
    return [name for name, persons in keys.items() if count_persons(rows, [persons]) < MIN_VALUE_ROWS]
