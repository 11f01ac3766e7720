"""The statistics of one column of a table."""

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class ColumnSummary:
    """Statistics of a column.

    Attributes:
        missing: the number of rows without a value.
        distinct: the number of distinct values.
        minimum, mean, maximum: set for a numeric column only.
        is_days: whether the numbers stand for dates or durations.
        is_dates: whether they stand for dates.
        values: the numbers that are not missing, in the order of the rows.
    """

    missing: int
    distinct: int
    minimum: float | None = None
    mean: float | None = None
    maximum: float | None = None
    is_days: bool = False
    is_dates: bool = False
    values: NDArray[np.float64] = field(default_factory=lambda: np.empty(0), compare=False, repr=False)
