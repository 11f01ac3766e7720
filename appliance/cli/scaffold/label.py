"""Infers from a table's label whether a study is classification or regression, and the order of its classes."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal

import numpy as np

from appliance.cli.scaffold.columns import MIN_VALUE_ROWS, sort_values, value_counts
from appliance.cli.scaffold.draft import short_path
from appliance.common.errors import OperatorError
from appliance.config.tabular_options import MAX_TABLE_CLASSES
from appliance.tables.table import Table
from appliance.tables.value_matching import (
    CodeList,
    canonical_spelling,
    code_value,
    is_missing,
    listed_keys,
    normalize_value,
    normalizer,
)

_MAX_NUMERIC_CLASSES = 10
_BINARY = 2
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
        _require_listed(name, value_counts(table, file_name), classes)
        warnings += _unlisted_class_warnings(name, classes, others)
        return Label(name, [*classes], "classification", warnings)
    if summary.missing == table.num_rows:
        raise OperatorError(f"no row has a value of {name}; choose another --label")
    reason = ""
    if summary.minimum is not None:
        summaries = [summary, *(other.summary(other.file_name(name)) for other in others)]
        values = np.concatenate([each.values for each in summaries if each.minimum is not None])
        if is_regression is None:
            distinct = len(np.unique(values))
            is_whole = bool((values == np.round(values)).all())
            is_regression = distinct > (min(_MAX_NUMERIC_CLASSES, len(values) // 2) if is_whole else _BINARY)
            other = "--classification" if is_regression else "--regression"
            reason = f", because it has {distinct} distinct numbers (override: {other})"
        if is_regression:
            return Label(name, [], f"regression{reason}", warnings, bool(0 <= values.min() < values.std()))
    counts = value_counts(table, file_name)
    if is_regression or (is_regression is None and summary.minimum is None and _is_mostly_numbers(counts)):
        try:
            Table(table.file.path, [name], (), table.mapping)
        except OperatorError as error:  # it names the line
            raise OperatorError(f"{error}. If the label has classes, use --classification") from None
    _add_classes(counts, [value_counts(other, other.file_name(name)) for other in others])
    warnings += _unlisted_class_warnings(name, [*counts], others)
    if len(counts) < _BINARY:
        raise OperatorError(f"{name} has only one value at this site; name all classes: --class A --class B")
    if len(counts) > MAX_TABLE_CLASSES or (2 * len(counts) > counts.total() and len(counts) > _MAX_NUMERIC_CLASSES):
        raise OperatorError(
            f"{name} has {len(counts)} distinct values in {counts.total()} rows, too many for classes; "
            "choose another --label"
        )
    if rare := [value for value, count in counts.items() if count < MIN_VALUE_ROWS]:
        warnings.append(
            f"fewer than {MIN_VALUE_ROWS} rows have the class {', '.join(sort_values(rare))}. A rare value "
            "can identify a person, or be a typing error."
        )
    ordered = order_classes(counts)
    if len(counts) == _BINARY and not is_analysis and find_positive(ordered) is None and summary.minimum is None:
        warnings.append(
            f"check that {ordered[1]} is the positive class of {name}, which only sorts last. To reverse it: --class "
            f"{ordered[1]} --class {ordered[0]}"
        )
    return Label(name, ordered, f"classification{reason}", warnings)


def _add_classes(counts: Counter[str], others: list[Counter[str]]) -> None:
    """Add other tables' counts, unless they seem to use other codes for the same classes: 0 and 1 for no and yes."""
    while others:
        spellings = {code_value(normalize_value(value)): value for value in counts}
        for other in others:
            known = {spellings.get(code_value(normalize_value(value)), value): count for value, count in other.items()}
            if known.keys() & counts.keys() or min(len(known), len(counts)) < _BINARY:
                counts.update(known)
                others.remove(other)
                break
        else:
            return


def _unlisted_class_warnings(name: str, classes: Sequence[str], others: Sequence[Table]) -> list[str]:
    warnings = []
    for table in others:
        try:
            _require_listed(name, value_counts(table, table.file_name(name)), classes)
        except OperatorError as error:
            warnings.append(f"in {short_path(table.file.path)}, {error}, or map them in that site's node.toml.")
    return warnings


def _is_mostly_numbers(counts: Counter[str]) -> bool:
    numbers = sum(re.fullmatch(r"\W*\d[\d\W]*", value) is not None for value in counts)
    return numbers > max(_MAX_NUMERIC_CLASSES, len(counts) // 2)


def order_classes(counts: Counter[str]) -> list[str]:
    """Return the classes sorted, but of two the positive one last, if their names tell. Their sizes don't."""
    classes = sort_values([*counts])
    positive = find_positive(classes) if len(classes) == _BINARY else None
    return sorted(classes, key=lambda each: each == positive)


def find_positive(values: Sequence[str]) -> str | None:
    """Return the one of two values that stands for the event, as yes or dead does; None if they don't tell."""
    words = [canonical_spelling(normalize_value(value)) for value in values]
    a, b = (bool(_POSITIVE.fullmatch(word)) - bool(_NEGATIVE.fullmatch(word)) for word in words)
    is_numeric = all(isinstance(code_value(word), Decimal) for word in words)
    return None if a == b or (is_numeric and a != -b) else values[b > a]


def _require_listed(name: str, counts: Counter[str], classes: Sequence[str]) -> None:
    listed, normalize = CodeList(listed_keys(classes)), normalizer(classes)
    if unlisted := [value for value in counts if listed.find(normalize(value)) is None]:
        raise OperatorError(f"{name} also has the values {', '.join(unlisted)[:200]}; give --class once for each class")


def _missing_label_warnings(table: Table, file_name: str, classes: Sequence[str]) -> list[str]:
    listed = set(map(normalize_value, classes))
    missing = {
        cell: count
        for cell, count in table.raw_value_counts(file_name).items()
        if is_missing(value := normalize_value(cell)) and value not in listed
    }
    if not missing:
        return []
    words = ", ".join(filter(None, missing))
    hint = f" {words} counts as missing; if it is a class, name all classes with --class." if words else ""
    return [f"{sum(missing.values())} of {table.num_rows} rows have no label, and are skipped.{hint}"]
