"""Checks a site's table against a study's schema. The reports quote data, so only the site's operator may see them."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.tabular_options import Options, parse_options
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import Data, TaskSettings
from appliance.tables.column_mapping import ColumnMapping, truncate_value, value_mapping_hint
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.value_matching import is_missing, listed_keys
from appliance.trainer.process.analysis_loader import load_rows
from appliance.trainer.tabular.feature_encoder import read_table

_MAX_EXAMPLES = 3
_MAX_LINES = 20
_MAX_CLASS_LIKE_VALUES = 2


@dataclass(frozen=True, slots=True)
class ColumnMatch:
    """The result of checking one column against the study's schema.

    Attributes:
        rows: the number of labelled rows.
        matching: the number of labelled rows with a value that the study can use.
        unexpected: values that the study does not list, with their counts, most frequent first.
        listed: the values that the study lists; empty if it accepts any.
        is_present: whether this site has the column.
        hashes_unlisted: whether the model tells the unexpected values apart.
    """

    column: str
    rows: int
    matching: int
    unexpected: tuple[tuple[str, int], ...] = ()
    listed: tuple[str, ...] = ()
    is_present: bool = True
    hashes_unlisted: bool = False
    is_optional: bool = False

    @property
    def is_poor(self) -> bool:
        """Whether the column is present, but its usable values do not outnumber the unexpected ones."""
        return self.is_present and self.matching <= sum(count for _, count in self.unexpected)

    @property
    def is_merged(self) -> bool:
        """Whether the model can't tell the unexpected values from those of other sites, or from each other."""
        return bool(self.unexpected) and not self.hashes_unlisted

    def __str__(self) -> str:
        if not self.is_present:
            reason = "absent, and optional" if self.is_optional else "declared absent in node.toml"
            return f"{escape_unprintable(self.column)}: {reason}"
        text = f"{escape_unprintable(self.column)}: {self.matching} of {self.rows} rows match"
        num_unexpected = sum(count for _, count in self.unexpected)
        if num_unexpected:
            text += (
                f", {num_unexpected} have other values: "
                f"{_join_examples(f'{truncate_value(value)} ({count})' for value, count in self.unexpected)}"
            )
        if missing := self.rows - self.matching - num_unexpected:
            text += f", {missing} missing"
        return text

    @property
    def remedy(self) -> str:
        """The suggested fix for a poor match."""
        if not self.unexpected:
            return "Is this the right file? If so, only other sites contribute to this column."
        effect = (
            "Other values are hashed, so new categories need no change"
            if self.hashes_unlisted
            else "Other values count as one, so new categories need unlisted_buckets in the study"
        )
        return (
            f"The study lists {_join_examples(map(truncate_value, self.listed))}. {effect}. "
            f"{value_mapping_hint(self.column, self.unexpected[0][0], self.listed)}"
        )


def check_columns(table: Table, options: Options, labelled: NDArray[np.bool_]) -> Iterator[ColumnMatch]:
    """Yield a ``ColumnMatch`` for each feature column, from the rows of a mask."""
    rows = int(np.count_nonzero(labelled))
    for name in options.typed_numbers:
        matching = int(np.count_nonzero(~np.isnan(table.numeric_column(name)[labelled])))
        yield ColumnMatch(
            name, rows, matching, is_present=table.has_column(name), is_optional=table.mapping.may_lack(name)
        )
    for name, vocabulary in options.categories.items():
        listed = {} if isinstance(vocabulary, int) else dict(zip(listed_keys(vocabulary), vocabulary, strict=True))
        values, indices = table.categorical_column(name, listed.values())
        matching, unexpected = 0, Counter[str]()
        for value, count in zip(values, np.bincount(indices[labelled], minlength=len(values)).tolist(), strict=True):
            if value in listed or (not listed and not is_missing(value)):
                matching += count
            elif not is_missing(value):
                unexpected[value] += count
        yield ColumnMatch(
            name,
            rows,
            matching,
            tuple(unexpected.most_common()),
            tuple(listed.values()),
            table.has_column(name),
            bool(options.unlisted_buckets),
            table.mapping.may_lack(name),
        )


def _labelled_mask(table: Table, options: Options) -> NDArray[np.bool_]:
    """Return a mask of the rows that have a label."""
    if not options.classes:
        return ~np.isnan(table.numeric_column(options.label))
    classes, (labels, indices) = (
        set(listed_keys(options.classes)),
        table.categorical_column(options.label, options.classes),
    )
    return np.array([label in classes or not is_missing(label) for label in labels])[indices]


def format_report(table: Table, options: Options) -> list[str]:
    """Return the report's lines: the reader's warnings, then the columns of the labelled rows, worst matches first."""
    labelled = _labelled_mask(table, options)
    results = [*check_columns(table, options, labelled)]
    rest = sorted((match for match in results if not match.is_poor), key=lambda match: match.matching)
    warnings = _class_like_target_warning(table, options, labelled)
    lines = [*map(warning_line, warnings), *_match_warnings(results), *map(str, rest)]
    if (omitted := len(lines) - _MAX_LINES) > 1:
        lines = [*lines[:_MAX_LINES], f"{omitted} more columns match as well or better"]
    return [*map(warning_line, table.warnings), *lines]


def prediction_warnings(table: Table, options: Options) -> list[str]:
    """Return the warnings of ``format_report`` for a table whose rows need no label."""
    results = check_columns(table, options, np.ones(table.num_rows, bool))
    return [*map(warning_line, table.warnings), *_match_warnings(results)]


def _match_warnings(results: Iterable[ColumnMatch]) -> list[str]:
    return [
        warning_line(f"{match}. {match.remedy}", "merged-categories" if match.is_merged else None)
        for match in results
        if match.is_poor
    ]


def _class_like_target_warning(table: Table, options: Options, labelled: NDArray[np.bool_]) -> Iterator[str]:
    """Warn if a regression target has so few distinct values that ``classes`` was probably forgotten."""
    if options.classes:
        return
    distinct = np.unique(table.numeric_column(options.label)[labelled])
    if len(distinct) <= _MAX_CLASS_LIKE_VALUES:
        values = ", ".join(f"{value:g}" for value in distinct)
        yield (
            f"{escape_unprintable(options.label)} has only the values {values}. If they are classes, the study must "
            f"list them: classes = [{values}] in task.options"
        )


def match_report(task: TaskSettings, data: Data | None, mode: ReadMode = ReadMode.INFERRED) -> list[str]:
    """Check this site's table against a study, and return the report's lines; empty for a plug-in.

    Reads the whole table.
    """
    if task_type(task).source != "table" or data is None or data.path is None:
        return []
    try:
        if task_type(task).declares_totals:
            return load_rows(task, data).report
        options = parse_options(task.options)
        return format_report(read_table(data.path, options, ColumnMapping(data), mode), options)
    except OperatorError as error:
        return [str(error)]


def _join_examples(texts: Iterable[str]) -> str:
    first = [text for text, _ in zip(texts, range(_MAX_EXAMPLES + 1), strict=False)]
    return ", ".join([*first[:_MAX_EXAMPLES], "..."] if len(first) > _MAX_EXAMPLES else first)
