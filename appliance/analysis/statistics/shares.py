"""Compares this site's counts with totals that its tables need anyway. The findings stay at the site."""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.share_comparison import Comparison, Share, compare_missing, compare_values
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.conditions import format_value


def value_findings(
    columns: Columns, name: str, totals: NDArray[np.int64], compare: Comparison = compare_values
) -> Iterator[str]:
    """Compare the rows of each level of a category, or of the values 0 and 1 of a number, with their ``totals``."""
    values = ["0", "1"]
    if name in columns.options.categories:
        values = [format_value(level) for level in columns.options.levels(name)]

    values = values[: len(totals)]  # a summary omits an empty level for unlisted values

    own = [int(np.sum(columns[name] == code)) for code in range(len(values))]
    others = totals - own
    return compare(name, values, own, others.tolist())


def missing_findings(columns: Columns, names: list[str], total_rows: int, total_complete: int) -> Iterator[str]:
    """Compare the rows that lack any of some columns. A finding names the columns that have missing values here."""
    missing = int(np.sum(~columns.has_values(names)))
    if missing == len(columns):  # the result says how many sites have values
        return

    share = Share(
        count=missing,
        rows=len(columns),
        other_count=total_rows - total_complete - missing,
        other_rows=total_rows - len(columns),
    )
    incomplete = [name for name in names if not columns.has_values([name]).all()]
    yield from compare_missing(" or ".join(incomplete), share)


def category_findings(columns: Columns, name: str | None, totals: NDArray[np.int64]) -> Iterator[str]:
    """Compare a category's levels and its missing values, given the totals of ``Columns.count(name)``."""
    if name is None:
        return

    level_totals = totals[:-1]
    yield from value_findings(columns, name, level_totals)
    yield from missing_findings(columns, [name], int(totals.sum()), int(level_totals.sum()))
