"""Infers from a table's label whether a study is classification or regression, and the order of its classes."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from decimal import Decimal

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.small_counts import MIN_VALUE_ROWS
from appliance.drafting.columns import sort_values, value_counts
from appliance.drafting.draft import short_path
from appliance.tables.column_summary import ColumnSummary
from appliance.tables.table import Table
from appliance.tables.value_matching import (
    ABSENCE_WORDS,
    CodeList,
    canonical_spelling,
    code_value,
    is_missing,
    listed_keys,
    normalize_value,
    normalizer,
)
from appliance.task_types.tabular_options import MAX_TABLE_CLASSES

MAX_NUMERIC_CLASSES = 10
"""An integer label with more distinct values is drafted as a regression."""
_BINARY = 2
_MAX_SHOWN_CHARS = 200
_NUMBER_WITH_SYMBOLS = re.compile(r"\W*\d[\d\W]*")
_NEGATIVE = re.compile(
    r"0|-1|n|no|false|neg|negative|nein|non|none|normal|healthy|control|benign|absent|alive|living|survived|censored"
    r"|-|<.*|(no|not|non)[ _-].*"
)
_POSITIVE = re.compile(
    r"1|y|yes|t|true|pos|positive|\+|ja|j|oui|si|sí|m|malignant|present|fraud|dead|died|death|deceased|event|>.*"
)


@dataclass(frozen=True, slots=True)
class Label:
    """A study's target.

    Attributes:
        classes: empty for regression. Of two classes, the positive one is last.
        reason: why it is classification or regression, and how to override that.
        may_go_negative: whether the targets are never negative, but so close to 0 that predictions may be.
    """

    name: str
    classes: list[str]
    reason: str
    warnings: list[str]
    may_go_negative: bool = False


def infer_label(
    table: Table,
    file_name: str,
    name: str,
    classes: Sequence[str],
    *,
    is_regression: bool | None,
    others: Sequence[Table] = (),
    is_analysis: bool = False,
) -> Label:
    """Infer the target. ``classes`` and ``is_regression`` are the user's choices, if any. Raises OperatorError.

    ``others`` are the tables of other sites.
    """
    summary = table.summary(file_name)
    warnings = _missing_label_warnings(table, file_name, classes)
    if classes:
        require_listed(name, value_counts(table, file_name), classes)
        warnings += _unlisted_class_warnings(name, classes, others)
        return Label(name=name, classes=[*classes], reason="classification", warnings=warnings)
    if summary.missing == table.num_rows:
        raise OperatorError(f"no row has a value of {name}", remedy="choose another --label")

    is_numeric = summary.minimum is not None
    if not is_numeric:
        warnings += _absence_warnings(name, value_counts(table, file_name))
    reason = ""
    if is_numeric:
        values = _pool_numbers(summary, name, others)
        if is_regression is None:
            is_regression, reason = _infer_regression(values)
        if is_regression:
            may_go_negative = bool(0 <= values.min() < values.std())
            return Label(
                name=name, classes=[], reason=f"regression{reason}", warnings=warnings, may_go_negative=may_go_negative
            )

    counts = value_counts(table, file_name)
    if is_regression is None:
        is_regression = _is_mostly_numbers(counts)
    if is_regression:
        _require_numbers(table, name)

    other_counts = [value_counts(other, other.column_name_in_file(name)) for other in others]
    add_classes(counts, other_counts)
    warnings += _unlisted_class_warnings(name, [*counts], others)
    _validate_class_count(name, counts)
    warnings += _rare_class_warnings(counts)

    ordered = order_classes(counts)
    if not is_analysis and not is_numeric:
        warnings += class_order_warnings(name, ordered)
    return Label(name=name, classes=ordered, reason=f"classification{reason}", warnings=warnings)


def _pool_numbers(summary: ColumnSummary, name: str, others: Sequence[Table]) -> NDArray[np.floating]:
    """Return the label's values at this site, and in each other table in which the label is numeric."""
    values = [summary.values]
    for table in others:
        other_summary = table.summary(table.column_name_in_file(name))
        if other_summary.minimum is not None:
            values.append(other_summary.values)
    return np.concatenate(values)


def _infer_regression(values: NDArray[np.floating]) -> tuple[bool, str]:
    """Return whether a numeric label is a regression target, and the clause that tells the user why."""
    distinct = len(np.unique(values))
    are_integers = (values == np.round(values)).all()
    if are_integers:
        max_classes = min(MAX_NUMERIC_CLASSES, len(values) // 2)
    else:
        max_classes = _BINARY

    is_regression = distinct > max_classes
    override = "--classification" if is_regression else "--regression"
    return is_regression, f", because it has {distinct} distinct numbers (override: {override})"


def _require_numbers(table: Table, name: str) -> None:
    """Read the label as a numeric column. Raises OperatorError, which names the line that has no number."""
    try:
        Table(table.file.path, [name], (), table.mapping)
    except OperatorError as error:
        raise OperatorError(f"{error}. If the label has classes, use --classification") from None


def _validate_class_count(name: str, counts: Counter[str]) -> None:
    num_classes = len(counts)
    if num_classes < _BINARY:
        raise OperatorError(f"{name} has only one value at this site", remedy="name all classes: --class A --class B")

    rows = counts.total()
    is_mostly_unique = 2 * num_classes > rows and num_classes > MAX_NUMERIC_CLASSES
    if num_classes > MAX_TABLE_CLASSES or is_mostly_unique:
        raise OperatorError(
            f"{name} has {num_classes} distinct values in {rows} rows, too many for classes",
            remedy="choose another --label",
        )


def _rare_class_warnings(counts: Counter[str]) -> list[str]:
    rare = [value for value, count in counts.items() if count < MIN_VALUE_ROWS]
    if not rare:
        return []

    names = ", ".join(sort_values(rare))
    warning = (
        f"fewer than {MIN_VALUE_ROWS} rows have the class {names}. A rare value can identify a person, or be a typing "
        "error. Correct it, or map it to another class in node.toml."
    )
    return [warning]


def class_order_warnings(name: str, classes: Sequence[str]) -> list[str]:
    """Return a warning if there are two classes, and their names don't tell which class is positive."""
    if len(classes) != _BINARY or find_positive(classes) is not None:
        return []

    first, last = classes
    options = format_command(["--class", last, "--class", first])
    warning = f"check that {last} is the positive class of {name}, which only sorts last. To reverse it: {options}"
    return [warning]


def add_classes(counts: Counter[str], others: list[Counter[str]]) -> None:
    """Move the class counts of other tables from ``others`` into ``counts``.

    A table stays in ``others`` if it seems to use other codes for the same classes, such as 0 and 1 for no and yes.
    """
    while others:
        for other in others:
            respelled = _respell(other, counts)
            shares_class = any(value in counts for value in respelled)
            either_lacks_classes = len(respelled) < _BINARY or len(counts) < _BINARY
            if shares_class or either_lacks_classes:
                counts.update(respelled)
                others.remove(other)
                break  # start again, because a table that was skipped may share one of the new classes
        else:
            return


def _respell(counts: Counter[str], known_classes: Iterable[str]) -> dict[str, int]:
    """Return the counts, with each known class spelled as in ``known_classes``."""
    spellings = {code_value(normalize_value(value)): value for value in known_classes}
    respelled = {}
    for value, count in counts.items():
        code = code_value(normalize_value(value))
        spelling = spellings.get(code, value)
        respelled[spelling] = count
    return respelled


def _unlisted_class_warnings(name: str, classes: Sequence[str], others: Sequence[Table]) -> list[str]:
    warnings = []
    for table in others:
        try:
            counts = value_counts(table, table.column_name_in_file(name))
            require_listed(name, counts, classes)
        except OperatorError as error:
            warnings.append(f"in {short_path(table.file.path)}, {error}, or map them in that site's node.toml.")
    return warnings


def _is_mostly_numbers(counts: Counter[str]) -> bool:
    numbers = [value for value in counts if _NUMBER_WITH_SYMBOLS.fullmatch(value)]
    return len(numbers) > max(MAX_NUMERIC_CLASSES, len(counts) // 2)


def order_classes(counts: Counter[str]) -> list[str]:
    """Return the classes sorted by name. Of two classes, the positive class is last if the names identify it."""
    classes = sort_values([*counts])
    if len(classes) == _BINARY and find_positive(classes) == classes[0]:
        classes.reverse()
    return classes


def find_positive(values: Sequence[str]) -> str | None:
    """Return which of two values stands for the event, as yes or dead does; None if the values don't tell."""
    words = [canonical_spelling(normalize_value(value)) for value in values]
    first_word, second_word = words
    first_sign = _polarity(first_word)
    second_sign = _polarity(second_word)
    if first_sign == second_sign:
        return None

    are_numbers = all(isinstance(code_value(word), Decimal) for word in words)
    are_opposites = first_sign == -second_sign
    if are_numbers and not are_opposites:  # such as 1 and 2
        return None
    return values[0] if first_sign > second_sign else values[1]


def _polarity(word: str) -> int:
    """Return 1 for a word such as yes, -1 for a word such as no, and 0 for any other word."""
    if _POSITIVE.fullmatch(word):
        return 1
    if _NEGATIVE.fullmatch(word):
        return -1
    return 0


def require_listed(name: str, counts: Counter[str], classes: Sequence[str]) -> None:
    listed = CodeList(listed_keys(classes))
    normalize = normalizer(classes)
    labels = [value for value in counts if not is_missing(normalize_value(value))]
    unlisted = [value for value in labels if listed.find(normalize(value)) is None]
    if unlisted:
        shown = ", ".join(unlisted)[:_MAX_SHOWN_CHARS]
        raise OperatorError(f"{name} also has the values {shown}", remedy="give --class once for each class")


def _absence_warnings(name: str, values: Collection[str]) -> list[str]:
    """Return a warning if a value such as None may stand for an unknown outcome beside two or more known ones."""
    words = [value for value in values if normalize_value(value) in ABSENCE_WORDS]
    if not words or len(values) <= 2:
        return []
    return [f"{words[0]} counts as a value of {name}. If it means unknown, name the other values with --class."]


def _missing_label_warnings(table: Table, file_name: str, classes: Sequence[str]) -> list[str]:
    listed = set(map(normalize_value, classes or value_counts(table, file_name)))
    missing = Counter[str]()
    for cell, count in table.raw_value_counts(file_name).items():
        value = normalize_value(cell)
        if is_missing(value) and value not in listed:
            missing[cell] = count
    if not missing:
        return []

    warning = f"{missing.total()} of {table.num_rows} rows have no label, and are skipped."
    markers = ", ".join(cell for cell in missing if cell)
    if markers:
        warning += f" {markers} counts as missing; if it is a class, name all classes with --class."
    else:
        warning += " If an empty cell stands for a known outcome, fill it in."
    return [warning]
