"""Applies the options of ``study new`` that choose a model's features and their types."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from appliance.common.errors import OperatorError
from appliance.drafting.columns import FEATURE_KINDS, Column, Kind, listed_values, value_counts
from appliance.tables.table import Table
from appliance.tables.value_matching import normalize_value


@dataclass(frozen=True, slots=True, kw_only=True)
class FeatureChoices:
    """The columns that the user has named.

    Attributes:
        features: the only features; empty for all usable columns.
        excluded: columns that are no features.
        as_categories, as_numbers: features of that type, whatever was inferred.
    """

    features: Sequence[str] = ()
    excluded: Sequence[str] = ()
    as_categories: Sequence[str] = ()
    as_numbers: Sequence[str] = ()


class FeatureSource(Protocol):
    """The tables or the descriptions from which columns were inferred. The methods raise OperatorError."""

    def study_name(self, given: str) -> str:
        """Return the study's name for a column that the user has named."""

    def as_feature(self, column: Column) -> Column:
        """Return a column that would be left out, as a feature of the type that suits it."""

    def as_category(self, column: Column) -> Column: ...

    def as_number(self, column: Column) -> Column: ...


def choose_features(
    source: FeatureSource, columns: Sequence[Column], label: str, choices: FeatureChoices
) -> list[Column]:
    """Return all columns but the label, with the kinds that the user has chosen. Raises OperatorError."""

    def resolve(option: str, names: Sequence[str]) -> set[str]:
        return {find_column(source, columns, name, option=option, label=label).name for name in names}

    features = resolve("--feature", choices.features)
    excluded = resolve("--exclude", choices.excluded)
    categories = resolve("--category", choices.as_categories)
    numbers = resolve("--number", choices.as_numbers)

    wanted = features | categories | numbers
    if conflicts := categories & numbers:
        raise OperatorError(f"{min(conflicts)} has both --category and --number", remedy="remove one")
    if conflicts := wanted & excluded:
        raise OperatorError(
            f"{min(conflicts)} has --exclude, but is also named as a feature", remedy="remove one option"
        )
    if features:
        excluded = {column.name for column in columns} - wanted

    chosen = []
    for column in columns:
        if column.name == label:
            continue

        if column.name in excluded:
            chosen.append(replace(column, kind=Kind.EXCLUDED, values=[]))
        elif column.name in categories:
            chosen.append(source.as_category(column))
        elif column.name in numbers:
            chosen.append(source.as_number(column))
        elif column.name in features and column.kind not in FEATURE_KINDS:
            chosen.append(source.as_feature(column))
        else:
            chosen.append(column)
    return chosen


def find_column(source: FeatureSource, columns: Sequence[Column], given: str, *, option: str, label: str) -> Column:
    """Return the column that an option names, by the study's name or this site's. Raises OperatorError."""
    by_name = {normalize_value(column.name): column for column in columns if column.kind != Kind.BAD_NAME}
    column = by_name.get(normalize_value(given))
    if column is None:
        name = source.study_name(given)
        column = by_name.get(normalize_value(name))

    if column is None:
        raise OperatorError(f"{option}: {given} is no unique name", remedy="rename the column")
    if column.name == label:
        raise OperatorError(f"{option}: {label} is the label", remedy="name another column")
    return column


@dataclass(frozen=True, slots=True)
class TableFeatures:
    """The ``FeatureSource`` for tables, of which this site's is the first."""

    tables: Sequence[Table]

    def study_name(self, given: str) -> str:
        table = self.tables[0]
        return table.mapping.name_in_study(table.column_name_in_file(given))

    def as_feature(self, column: Column) -> Column:
        table = self.tables[column.table]
        summary = table.summary(table.column_name_in_file(column.name))
        if summary.minimum is not None or column.kind == Kind.UNREADABLE:
            return self.as_number(column)
        return self.as_category(column)

    def as_category(self, column: Column) -> Column:
        if column.kind == Kind.CATEGORY:
            return replace(column, has_codes=True)

        table = self.tables[column.table]
        file_name = table.column_name_in_file(column.name)
        is_text = table.summary(file_name).minimum is None
        counts = value_counts(table, file_name, as_text=is_text)
        values = [] if column.is_constant else listed_values(counts)
        return replace(column, kind=Kind.CATEGORY, distinct=len(counts), values=values, has_codes=True)

    def as_number(self, column: Column) -> Column:
        table = self.tables[column.table]
        Table(table.file.path, [column.name], (), table.mapping)  # raises with the first cell that is no number
        return replace(column, kind=Kind.NUMBER, values=[])
