"""The counts of each column's values in a study with trees: at one site, and in the totals that choose the bins.

A column's counts begin with its missing values. The counts of the listed values follow, and last the count of all other
values. A number lists 0 and 1.
"""

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array
from appliance.aggregation.share_comparison import Share, compare_missing, compare_outcome, compare_values
from appliance.aggregation.trees.binning import find_cells, split_by_feature
from appliance.aggregation.trees.forest import Floats, Integers
from appliance.aggregation.trees.queries import CountTotals
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.data_reports import ValueCounts
from appliance.task_types.tabular_options import Options

_CHUNK_ROWS = 8192
_MAX_NOISE_ROWS = 20
_MAX_NOISE_SHARE = 0.15
"""The noisy counts of an indicator may miss its number of values by at most so many rows, and this share of them."""


def _listed_values(options: Options) -> dict[str, Sequence[str]]:
    """Return the listed values of each column that is compared."""
    listed: dict[str, Sequence[str]] = {}
    if options.classes:
        listed[options.label] = options.classes
    for name in options.typed_numbers:
        listed[name] = ("0", "1")
    for name, vocabulary in options.categories.items():
        if name not in options.numbers:
            listed[name] = () if isinstance(vocabulary, int) else vocabulary
    return listed


def _with_remainder(counts: Sequence[float], rows: float) -> list[float]:
    # The remainder has less noise than the sum of many cells or hash buckets.
    return [*map(float, counts), float(rows - sum(counts))]


def count_own_values(options: Options, features: Array, targets: NDArray[np.int64]) -> ValueCounts:
    """Count the values in a site's encoded training rows."""
    counts = _count_chunk(options, features[:_CHUNK_ROWS], targets[:_CHUNK_ROWS])
    for start in range(_CHUNK_ROWS, len(features), _CHUNK_ROWS):
        rows = slice(start, start + _CHUNK_ROWS)
        for name, cells in _count_chunk(options, features[rows], targets[rows]).items():
            counts[name] = np.add(counts[name], cells).tolist()
    return counts


def _count_chunk(options: Options, features: Array, targets: NDArray[np.int64]) -> ValueCounts:
    listed = _listed_values(options)
    rows = len(features)
    counts = {}
    for name, values in zip([*options.numbers, *options.categories], features.T.copy(), strict=True):
        if name not in listed:
            continue

        if name in options.numbers:
            cells = [np.isnan(values).sum(), np.sum(values == 0), np.sum(values == 1)]
        else:
            size = 1 + len(listed[name])
            cells = np.bincount(values.astype(np.int64), minlength=size)[:size].tolist()
        counts[name] = _with_remainder(cells, rows)

    if options.classes:
        class_rows = np.bincount(targets, minlength=len(options.classes))
        counts[options.label] = _with_remainder([0, *class_rows], rows)
    return counts


def count_total_values(options: Options, totals: CountTotals) -> ValueCounts:
    """Return the noisy counts among a round's totals; none if the options don't describe the round's model."""
    base = totals.base
    rows = totals.rows
    has_same_columns = (
        base.numeric_features == len(options.numbers) and base.code_counts.tolist() == options.code_counts
    )
    if not has_same_columns or base.classes != len(options.classes):
        return {}

    listed = _listed_values(options)
    names = [*options.numbers, *options.categories]
    indicator_cells = find_cells(base, np.array([0, 1], np.float32))
    counts = {}
    for feature, cell_rows in split_by_feature(base, totals.counts).items():
        name = names[feature]
        if name not in listed:
            continue

        if name in options.numbers:
            missing = cell_rows[0]
            cells = [missing, *_zeros_and_ones(cell_rows, indicator_cells[feature], present=rows - missing)]
        else:
            cells = cell_rows[: 1 + len(listed[name])].tolist()
        counts[name] = _with_remainder(cells, rows)

    if len(totals.classes):
        counts[options.label] = _with_remainder([0, *_class_rows(options, totals.classes, rows)], rows)
    return counts


def _zeros_and_ones(cell_rows: Floats, cells: Integers, present: float) -> list[float]:
    """Return the counts in the ``cells`` of 0 and of 1, if they hold all of a number's values; otherwise zeros."""
    zero_cell, one_cell = cells
    counts = [float(cell_rows[zero_cell]), float(cell_rows[one_cell])]
    tolerance = min(_MAX_NOISE_ROWS, _MAX_NOISE_SHARE * present)
    if zero_cell != one_cell and abs(present - sum(counts)) <= tolerance:
        return counts
    return [0, 0]


def _class_rows(options: Options, weighted_rows: Floats, rows: int) -> Floats:
    """Undo the class weights. That magnifies the noise most in the lightest class, so it gets the remaining rows."""
    weights = np.array(options.class_weights or [1.0] * len(options.classes))
    class_rows: Floats = weighted_rows * weights.max() / weights
    class_rows[weights.argmin()] += rows - class_rows.sum()
    return class_rows


def subtract_own(totals: ValueCounts, own: ValueCounts, weight: int) -> ValueCounts:
    """Return the other sites' counts. ``weight`` is the number of rows as which this site counts in the totals."""
    others = {}
    for name, total in totals.items():
        counts = np.array(own.get(name, []))
        if len(counts) == len(total) and counts.sum() > 0:
            others[name] = (total - counts * weight / counts.sum()).tolist()
    return others


def share_findings(options: Options, own: ValueCounts, others: ValueCounts) -> list[str]:
    """Return how a site's shares differ from the other sites' shares, beginning with the label."""
    findings: list[str] = []
    for name, listed in _listed_values(options).items():
        counts = own.get(name, [])
        other_counts = others.get(name, [])
        is_absent = name in (options.optional or ()) and not any(counts[1:])
        if not is_absent and len(counts) == len(other_counts) == len(listed) + 2:
            findings += _compare(name, listed, counts, other_counts, options)
    return [escape_unprintable(finding) for finding in findings]


def _compare(
    name: str, listed: Sequence[str], own: list[float], others: list[float], options: Options
) -> Iterator[str]:
    missing, *counts, unlisted = own
    other_missing, *other_counts, _ = others
    share = Share(count=missing, rows=sum(own), other_count=other_missing, other_rows=sum(others))
    yield from compare_missing(name, share)

    # Sites may have categories of their own, so only the listed values are compared.
    if not (name in options.numbers and unlisted):
        compare = compare_outcome if name == options.label else compare_values
        yield from compare(name, listed, counts, other_counts)
