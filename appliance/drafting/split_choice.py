"""Chooses a generated study's ``split``. It depends on the tables, and never on the features, label or model."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from appliance.common.errors import OperatorError
from appliance.config.template import Value
from appliance.drafting.columns import FEATURE_KINDS, Column, Kind
from appliance.drafting.feature_choice import TableFeatures, find_column
from appliance.drafting.group_column import MANY_KEYS, find_group, is_named_as_id, repeats
from appliance.drafting.study_text import Target, comment, pair
from appliance.tables.copies import copy_warnings, count_copies
from appliance.tables.name_patterns import name_words
from appliance.tables.row_identity import identifying_columns
from appliance.tables.table import Table
from appliance.tables.value_matching import normalize_value

_MAX_NAME_BYTES = 2048
"""The part of a study's size that ``split.columns`` may take."""
_MIN_GROUPED_SHARE = 0.95
_FEW_GROUPS = 20
_MAX_EXPORT_DAYS = 31
"""Dates on so few days may say when the parts of a table were exported, whatever their name."""
_METADATA_NAME = re.compile(
    r"(.* )?(updated?|modified|changed|insert(ed)?|import(ed)?|emitted)( (at|on|by|date|time|ts|dt|dttm))?"
    r"|(.* )?(load|run|batch|etl|job|extract) id|(source |input )?file ?(name)?"
)
_UPGRADE = "upgrade all nodes, run p2pfl-node member finalize, and repeat this"
_NOTES = {
    "group": "rows with one value stay on one side",
    "time": "the latest rows validate",
    "fallback": "a site's table may lack the group",
    "columns": "Their cells identify a row. They need not be features.",
    "copies": 'whether equal rows share a side: "together" or "separate"',
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitChoices:
    """The user's choices for the split. With ``no_group``, no identifier is looked for."""

    group: str | None = None
    time: str | None = None
    no_group: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitDraft:
    """A drafted split.

    Attributes:
        keys: the content of ``task.options.split``; empty if the study has none.
        description: one line for the report.
    """

    keys: dict[str, Value]
    description: str
    warnings: list[str]

    def mark_group(self, columns: Sequence[Column]) -> list[Column]:
        """Return the columns, with the group as an identifier: no value of it both trains and validates."""
        marked = [*columns]
        for index, column in enumerate(columns):
            if column.name == self.keys.get("group"):
                marked[index] = replace(column, kind=Kind.IDENTIFIER, values=[])
        return marked

    def render(self) -> str:
        if not self.keys:
            return ""

        parts = ["\n", comment("Studies with the same split and held_out validate on the same rows.")]
        parts.append("[task.options.split]\n")
        parts += [pair(key, value, _NOTES[key]) for key, value in self.keys.items()]
        return "".join(parts)


def draft_split(
    tables: Sequence[Table], columns: Sequence[Column], label: str, choices: SplitChoices, target: Target
) -> SplitDraft:
    """Draft the split from all inferred columns, including the label. Raises OperatorError."""
    table = tables[0]
    if (choices.group or choices.time) and not target.has_protocol_2:
        raise OperatorError(f"--group and --time need protocol 2; {_UPGRADE}")

    keys: dict[str, Value] = {}
    group, warnings = _choose_group(tables, columns, label, choices, target)
    if group:
        keys["group"] = group.name
        warnings += _group_warnings(table, group)
        if group.is_optional:
            keys["fallback"] = True

    if choices.time:
        time = find_column(TableFeatures(tables), columns, choices.time, option="--time", label=label)
        _validate_time(tables, time)
        keys["time"] = time.name
        # With columns, rows without a label count for the start of the validation period too.
        if target.has_protocol_4 and (names := _deciding_columns(tables, columns)):
            keys["columns"] = [*names]
    elif group is None or group.is_optional:
        if not target.has_protocol_4:
            warnings.append(f"before protocol 4, other features give other validation rows. To avoid that, {_UPGRADE}.")
        elif names := _deciding_columns(tables, columns):
            # The largest table shows best whether different people have equal rows.
            largest = max(tables, key=lambda each: each.num_rows)
            keys["columns"] = [*names]
            keys["copies"] = count_copies(largest, names).rule

    for each in tables:
        warnings += copy_warnings(each)
    return SplitDraft(keys=keys, description=describe_split(keys), warnings=warnings)


def _choose_group(
    tables: Sequence[Table], columns: Sequence[Column], label: str, choices: SplitChoices, target: Target
) -> tuple[Column | None, list[str]]:
    """Return the group column or None, and warnings of columns that may identify persons but are not used."""
    table = tables[0]
    if choices.no_group:
        return None, []
    if choices.group:
        named = find_column(TableFeatures(tables), columns, choices.group, option="--group", label=label)
        if named.distinct <= 1:
            raise OperatorError(f"--group: {named.name} has too few values to split by ({named.kind})")
        if named.is_optional and not target.has_protocol_4:
            raise OperatorError(f"--group: some tables lack {named.name}, which needs protocol 4; {_UPGRADE}")
        return named, []

    group = find_group(table, columns)
    if group is None or group.name == label:
        return None, [*_possible_key_warnings(columns)]

    obstacle = _find_obstacle(tables, group, target)
    if repeats(group):
        if obstacle:
            return None, [_ungrouped_warning(group, obstacle)]
        return group, []

    warnings = [*_possible_key_warnings(columns)]
    if obstacle:
        return None, warnings
    return group, warnings


def _find_obstacle(tables: Sequence[Table], group: Column, target: Target) -> str:
    """Return why a recognized identifier is not used unless the user asks for it; "" if it is used."""
    if not target.has_protocol_2:
        return "a split by group needs protocol 2"
    if group.is_optional and not target.has_protocol_4:
        return "some tables lack it, and a fallback needs protocol 4"

    for table in tables:
        file_name = _file_name(table, group.name)
        if file_name and table.summary(file_name).missing > (1 - _MIN_GROUPED_SHARE) * table.num_rows:
            return f"add --group {group.name}, which leaves out the many rows without a value"
    return ""


def _file_name(table: Table, name: str) -> str | None:
    """Return a table's name for a study's column; None if the table lacks the column."""
    try:
        return table.column_name_in_file(name)
    except OperatorError:
        return None


def _possible_key_warnings(columns: Sequence[Column]) -> Iterator[str]:
    for column in columns:
        has_many_ids = column.kind == Kind.CATEGORY and is_named_as_id(column) and column.distinct >= MANY_KEYS
        if repeats(column) and (column.kind == Kind.IDENTIFIER or has_many_ids):
            yield _ungrouped_warning(column, f"if it identifies persons, add --group {column.name}")


def _ungrouped_warning(column: Column, remedy: str) -> str:
    return (
        f"values of {column.name} repeat. If a person's rows are in both the training and the validation set, the "
        f"metrics are too optimistic: {remedy}."
    )


def _group_warnings(table: Table, group: Column) -> Iterator[str]:
    name = group.name
    if group.kind in FEATURE_KINDS:
        yield f"{name} is used as the group, and not as a feature. If it identifies nobody, use --no-group."
    if group.kind == Kind.ROW_NUMBER:
        yield f"{name} looks like a row number. If a new export renumbers the rows, they change sides."
    if group.is_optional:
        yield f"some tables lack {name}, so those sites split without groups. If it has another name there, map it."
    if group.distinct < _FEW_GROUPS:
        yield f"{name} has only {group.distinct} values, so the validation set may be empty, or far from held_out."
    if group.table == 0 and group.present < table.num_rows:
        yield f"{table.num_rows - group.present} rows without {name} can't be split, and will be left out."


def _validate_time(tables: Sequence[Table], time: Column) -> None:
    for table in tables:
        Table(table.file.path, (), (), table.mapping, times=[time.name])  # raises as the trainer would
    if time.distinct <= 1:
        raise OperatorError(f"--time: {time.name} has too few values to split by ({time.kind})")


def _deciding_columns(tables: Sequence[Table], columns: Sequence[Column]) -> list[str]:
    """Return the names for ``split.columns``. Every site needs these columns, so possible features are preferred."""
    shared = [column for column in columns if column.distinct]
    for table in tables:
        shared = [column for column in shared if _file_name(table, column.name)]
    identifying = {normalize_value(name) for name in identifying_columns(tables[0])}
    shared = [column for column in shared if normalize_value(column.name) in identifying]

    # One mistyped cell makes a column unreadable, which must not change the split.
    candidates = [column for column in shared if column.kind in {*FEATURE_KINDS, Kind.UNREADABLE}] or shared
    lasting = [column for column in candidates if not _may_describe_export(tables[column.table], column)]
    if len(lasting) > 1:  # the label alone can't decide
        candidates = lasting
    return fitting_names(candidates)


def fitting_names(candidates: Sequence[Column]) -> list[str]:
    """Return the names of as many columns as ``split.columns`` can hold."""
    # Of a wide table, the columns with most values tell its rows apart best.
    fitting = set()
    size = 0
    for column in sorted(candidates, key=lambda column: (-column.distinct, column.name)):
        fitting.add(column.name)
        size += len(column.name.encode()) + 1
        if size > _MAX_NAME_BYTES:
            break
    return [column.name for column in candidates if column.name in fitting]


def has_metadata_name(name: str) -> bool:
    """Return whether a column's name suggests that it describes the export, and not the row."""
    return _METADATA_NAME.fullmatch(name_words(name)) is not None


def _may_describe_export(table: Table, column: Column) -> bool:
    """Return whether the next export may have other cells in a column for the same rows."""
    if has_metadata_name(column.name):
        return True
    if column.kind != Kind.DATE:
        return False

    days = table.summary(table.column_name_in_file(column.name)).values
    return len(np.unique(np.floor(days))) <= _MAX_EXPORT_DAYS


def describe_split(keys: dict[str, Value]) -> str:
    if "group" in keys and "time" in keys:
        return f"by the first {keys['time']} of each {keys['group']}; the latest validate"
    if "time" in keys:
        return f"by {keys['time']}; the latest rows validate"
    if "group" in keys:
        return f"by {keys['group']}"
    return "by each row's cells; if a column identifies persons, use --group"
