"""Checks a site's table against a study's schema. The reports quote data, so only the site's operator may see them."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.statistics import option_parsing
from appliance.common.data_problems import DataProblem
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data, TaskSettings
from appliance.tables.column_mapping import ColumnMapping, truncate_value, value_mapping_hint
from appliance.tables.column_units import describe_undeclared_dates
from appliance.tables.identifiers import declared_id, describe_persons
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import WarningLine, warning_line, with_file
from appliance.tables.table import Table
from appliance.tables.table_usage import ColumnGaps, TableUsage
from appliance.tables.value_matching import is_missing, listed_keys
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options, Split, parse_options
from appliance.trainer.process.analysis_loader import load_rows
from appliance.trainer.tabular.cohort_limits import (
    cohort_report,
    find_shortage,
    merge_small_groups,
    read_person_keys,
)
from appliance.trainer.tabular.cohort_values import report_warning
from appliance.trainer.tabular.feature_encoder import feature_matrix, read_table
from appliance.trainer.tabular.narrow_ranges import clear_rare_features
from appliance.trainer.tabular.private_table import PrivateTable
from appliance.trainer.tabular.split_columns import uses_fallback

_MAX_EXAMPLES = 3
_MAX_LINES = 20
_MAX_CLASS_LIKE_VALUES = 2


@dataclass(frozen=True, slots=True)
class MatchReport:
    """A report's lines, and the counts of each table that could be read."""

    lines: list[str]
    usage: Sequence[TableUsage] = ()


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
        is_optional: whether the study lets this site's file lack the column.
        found: the listed values that this site has, normalized.
    """

    column: str
    rows: int
    matching: int
    unexpected: tuple[tuple[str, int], ...] = ()
    listed: tuple[str, ...] = ()
    is_present: bool = True
    hashes_unlisted: bool = False
    is_optional: bool = False
    found: frozenset[str] = frozenset()

    @property
    def _num_unexpected(self) -> int:
        return sum(count for _, count in self.unexpected)

    @property
    def gaps(self) -> ColumnGaps:
        unlisted = self._num_unexpected
        return ColumnGaps(name=self.column, missing=self.rows - self.matching - unlisted, unlisted=unlisted)

    @property
    def is_poor(self) -> bool:
        """Whether the column is present, but its usable values do not outnumber its unexpected values."""
        return self.is_present and self.matching <= self._num_unexpected

    @property
    def is_merged(self) -> bool:
        """Whether there are unexpected values, and the model treats all unexpected values of all sites as one."""
        return bool(self.unexpected) and not self.hashes_unlisted

    def __str__(self) -> str:
        column = escape_unprintable(self.column)
        if not self.is_present:
            if self.is_optional:
                return f"{column}: absent, and optional"
            return f"{column}: declared absent in node.toml"

        text = f"{column}: {self.matching} of {self.rows} rows match"
        num_unexpected = self._num_unexpected
        if num_unexpected:
            examples = _join_examples(f"{truncate_value(value)} ({count})" for value, count in self.unexpected)
            text += f", {num_unexpected} have other values: {examples}"
        if missing := self.gaps.missing:
            text += f", {missing} missing"
        return text

    @property
    def remedy(self) -> str:
        """The suggested fix for a poor match."""
        if not self.unexpected:
            return "Is this the right file? If so, only other sites contribute to this column."

        if self.hashes_unlisted:
            effect = "Other values are hashed, so new categories need no change"
        else:
            effect = "Other values count as one, so new categories need unlisted_buckets in the study"

        examples = _join_examples(map(truncate_value, self.listed))
        most_frequent, _ = self.unexpected[0]
        hint = value_mapping_hint(self.column, most_frequent, self.listed, self.found)
        return f"The study lists {examples}. {effect}. {hint}"


def check_columns(table: Table, options: Options, labelled: NDArray[np.bool_]) -> Iterator[ColumnMatch]:
    """Yield a ``ColumnMatch`` for each feature column, from the rows of a mask."""
    rows = int(np.count_nonzero(labelled))
    for name in options.typed_numbers:
        is_number = ~np.isnan(table.numeric_column(name))
        matching = int(np.count_nonzero(is_number[labelled]))
        yield ColumnMatch(
            column=name,
            rows=rows,
            matching=matching,
            is_present=table.has_column(name),
            is_optional=table.mapping.may_lack(name),
        )

    for name, vocabulary in options.categories.items():
        listed = {}
        if not isinstance(vocabulary, int):
            listed = dict(zip(listed_keys(vocabulary), vocabulary, strict=True))
        values, indices = table.categorical_column(name, listed.values())
        counts = np.bincount(indices[labelled], minlength=len(values)).tolist()

        matching = 0
        unexpected = Counter[str]()
        for value, count in zip(values, counts, strict=True):
            if value in listed:
                matching += count
            elif is_missing(value):
                continue
            elif listed:
                unexpected[value] += count
            else:  # the study accepts any value
                matching += count

        yield ColumnMatch(
            column=name,
            rows=rows,
            matching=matching,
            unexpected=tuple((value, count) for value, count in unexpected.most_common() if count),
            listed=tuple(listed.values()),
            found=frozenset(listed).intersection(values),
            is_present=table.has_column(name),
            hashes_unlisted=bool(options.unlisted_buckets),
            is_optional=table.mapping.may_lack(name),
        )


def _labelled_mask(table: Table, options: Options) -> NDArray[np.bool_]:
    """Return a mask of the rows that have a label."""
    if not options.classes:
        return ~np.isnan(table.numeric_column(options.label))

    classes = set(listed_keys(options.classes))
    values, indices = table.categorical_column(options.label, options.classes)
    is_label = np.array([value in classes or not is_missing(value) for value in values])
    return is_label[indices]


def format_report(table: Table, options: Options) -> list[str]:
    """Return the report's lines: the reader's warnings, then the columns of the labelled rows, worst matches first."""
    labelled = _labelled_mask(table, options)
    cohort_lines = list(cohort_report(table, options, labelled))
    if table.mapping.id and table.find_columns([table.mapping.id]):
        cohort_lines.insert(0, describe_persons(table, declared_id(table)))
    labelled &= table.in_cohort
    matches = list(check_columns(table, options, labelled))

    lines: list[str] = [warning_line(text) for text in _class_like_target_warning(table, options, labelled)]
    lines += [warning_line(describe_undeclared_dates(name)) for name in table.undeclared_dates]
    lines += _match_warnings(matches)
    lines += _describe_good_matches(matches)
    lines += table.mapping.describe_units()
    return [*map(report_warning, table.warnings), *cohort_lines, *lines]


def _describe_good_matches(matches: Sequence[ColumnMatch]) -> list[str]:
    """Return a line for each usable column with missing or unexpected values, and one line for all other columns."""
    usable = [match for match in matches if not match.is_poor]
    incomplete = [match for match in usable if match.matching < match.rows]
    incomplete.sort(key=lambda match: match.matching)
    lines = [str(match) for match in incomplete[:_MAX_LINES]]

    omitted = len(usable) - len(lines)
    if len(incomplete) > _MAX_LINES:
        lines.append("the other columns match as well or better")
    elif omitted:
        columns = "every column" if omitted == len(matches) else "every other column"
        lines.append(f"{columns} matches in all {usable[0].rows} rows")
    return lines


def prediction_warnings(table: Table, options: Options) -> list[str]:
    """Return the warnings of ``format_report`` for a table whose rows need no label."""
    # New rows may all be outside the cohort, for example by their date.
    checked = table.in_cohort if table.in_cohort.any() else np.ones(table.num_rows, bool)
    results = check_columns(table, options, labelled=checked)
    return [*map(warning_line, table.warnings), *_match_warnings(results)]


def _match_warnings(results: Iterable[ColumnMatch]) -> list[str]:
    """Return a warning for each column that matches poorly."""
    warnings: list[str] = []
    for match in results:
        if match.is_poor:
            has_only_other_codes = bool(match.unexpected) and not match.matching
            problem: DataProblem | None = "merged-categories" if match.is_merged or has_only_other_codes else None
            text = f"{match}. {match.remedy}"
            line = warning_line(text, problem)
            line.mismatch = text
            warnings.append(line)
    return warnings


def _class_like_target_warning(table: Table, options: Options, labelled: NDArray[np.bool_]) -> Iterator[str]:
    """Warn if a regression target has so few distinct values that ``classes`` was probably forgotten."""
    if options.classes:
        return

    distinct = np.unique(table.numeric_column(options.label)[labelled])
    if 0 < len(distinct) <= _MAX_CLASS_LIKE_VALUES:
        values = ", ".join(f"{value:g}" for value in distinct)
        yield (
            f"{escape_unprintable(options.label)} has only the values {values}. If they are classes, the study must "
            f"list them: classes = [{values}] in task.options"
        )


def match_report(task: TaskSettings, data: Data | None, mode: ReadMode = ReadMode.INFERRED) -> MatchReport:
    """Check this site's table against a study. The report is empty for a plug-in.

    Reads the whole table.
    """
    if task_type(task).source != "table" or data is None or data.path is None:
        return MatchReport([])

    try:
        if task_type(task).declares_totals:
            rows = load_rows(task, data)
            return MatchReport(rows.report, [rows.count_usage(option_parsing.parse_options(task.options))])

        options = parse_options(task.options)
        mapping = ColumnMapping(data)
        split = options.split or Split()
        identifiers = [split.group] if split.group else []
        times = [split.time] if split.time else []
        table = read_table(data.path, options, mapping, mode, identifiers=identifiers, times=times)
        lines = _review_table(table, options, mode)
        usage = [_count_usage(table, options)]

        if data.held_out is not None:
            table = read_table(data.held_out, options, mapping, mode, identifiers=identifiers, times=times)
            validation_lines = _review_table(table, options, mode)
            lines += [with_file(line, data.held_out) for line in validation_lines if isinstance(line, WarningLine)]
            usage.append(_count_usage(table, options))
    except OperatorError as error:
        return MatchReport([str(error)])
    return MatchReport(lines, usage)


def _select_rows(table: Table, options: Options) -> tuple[NDArray[np.bool_], NDArray[Any] | None]:
    """Return a mask of the rows that the study can use, and each row's group if the split has groups."""
    split = options.split or Split()
    is_used = _labelled_mask(table, options) & table.in_cohort
    groups = None
    if split.group and not uses_fallback(table, split):
        names, groups = table.identifier_column(split.group)
        is_used &= np.array([name != "" for name in names])[groups]
    if split.time:
        is_used &= ~np.isnan(table.time_column(split.time))
    return is_used, groups


def _count_usage(table: Table, options: Options) -> TableUsage:
    is_used, _ = _select_rows(table, options)
    labelled = int(_labelled_mask(table, options).sum())
    # A private table has already left out the rows whose label is blank.
    rows = len(table.is_data) if isinstance(table, PrivateTable) else table.num_rows
    matches = list(check_columns(table, options, is_used))

    empty_classes = []
    if options.classes:
        values, indices = table.categorical_column(options.label, options.classes)
        found = {values[index] for index in np.unique(indices[is_used])}
        classes = zip(listed_keys(options.classes), options.classes, strict=True)
        empty_classes = [name for key, name in classes if key not in found]
    return TableUsage(
        source=table.file.path.name,
        rows=rows,
        selected=int(is_used.sum()),
        unlabelled=rows - labelled,
        empty_classes=empty_classes,
        absent=[match.column for match in matches if not match.is_present],
        gaps=[match.gaps for match in matches if match.is_present],
    )


def _review_table(table: Table, options: Options, mode: ReadMode) -> list[str]:
    """Return ``format_report`` for one file, with the effects of the minimum counts."""
    has_minimum_counts = bool(options.where or options.derived or options.expect)
    if mode is not ReadMode.INFERRED or not has_minimum_counts:
        return format_report(table, options)

    is_used, groups = _select_rows(table, options)
    persons = read_person_keys(table, groups)
    if shortage := find_shortage(table, options, is_used, persons):
        return [*map(warning_line, table.warnings), warning_line(shortage.reason)]

    features = feature_matrix(table, options)
    cleared = clear_rare_features(features, options, is_used, persons)
    _, merged = merge_small_groups(features[is_used], options, [key[is_used] for key in persons])
    return [*cleared, *merged, *format_report(table, options)]


def _join_examples(texts: Iterable[str]) -> str:
    """Join the first few texts with commas, and end with "..." if there are more."""
    examples = list(islice(texts, _MAX_EXAMPLES + 1))
    if len(examples) > _MAX_EXAMPLES:
        examples[-1] = "..."
    return ", ".join(examples)
