"""Per-column sums that sites report in the statistics round, as integers that can be added across sites.

The total gives each column's mean and standard deviation over the pooled data. It contains no individual values.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Array, network_in, parse_model, serialise
from appliance.aggregation.wide_integers import Digits, signed_totals
from appliance.common.errors import RemoteError
from appliance.common.model_metadata import ModelLayout, TensorLayout

LEAST_ROWS = 10
"""A column with fewer values is reported as empty, because a sum over a few rows could reveal one of them."""
MOST_COLUMNS = 2000
POOLED = "pooled"
"""Name of the model buffer that stores ``ColumnSums.pooled_statistics``."""
_FARTHEST = 2**60
"""Larger values are reported as missing: they are identifiers, such as account numbers, and not quantities."""
_UNIT = 2**72
"""Fixed-point scale, fine enough for the squares of small rates."""
_BYTES = 32
"""Width of each encoded integer. It holds a sum over 2^40 rows, also when added across many sites."""
_ROWS = 2**40


@dataclass(frozen=True, slots=True)
class ColumnSums:
    """Per column: value count, missing count, sum and sum of squares. Both sums are in units of 2^-72."""

    columns: tuple[tuple[int, int, int, int], ...]

    @classmethod
    def none(cls, columns: int) -> "ColumnSums":
        """Return the sums of an empty table."""
        return cls(((0, 0, 0, 0),) * columns)

    @classmethod
    def of(cls, table: NDArray[np.floating], rows: NDArray[np.int64] | None = None) -> "ColumnSums":
        """Compute the sums of a [rows, columns] table, or of the given ``rows`` only. NaN is a missing value."""
        chosen = slice(None) if rows is None else rows
        if len(table if rows is None else rows) < LEAST_ROWS:
            return cls.none(table.shape[1])
        return cls(tuple(_of(table[chosen, place].astype(np.float64)) for place in range(table.shape[1])))

    @classmethod
    def parse(cls, content: bytes, columns: int) -> "ColumnSums":
        """Decode one site's sums. Raises RemoteError if they are invalid."""
        if len(content) != 4 * _BYTES * columns:
            raise RemoteError("the column sums have the wrong length")
        numbers = [
            int.from_bytes(content[start : start + _BYTES], "little", signed=True)
            for start in range(0, len(content), _BYTES)
        ]
        found = tuple((a, b, c, d) for a, b, c, d in zip(*(numbers[place::4] for place in range(4)), strict=True))
        for values, missing, total, squares in found:
            most = values * _FARTHEST * _UNIT
            if not (
                0 <= values <= _ROWS
                and 0 <= missing <= _ROWS
                and abs(total) <= most
                and 0 <= squares <= most * _FARTHEST
            ):
                raise RemoteError("a sum is out of range")
            if 0 < values < LEAST_ROWS:
                raise RemoteError(f"sums of fewer than {LEAST_ROWS} rows")
        return cls(found)

    @classmethod
    def summed(cls, sums: Digits, columns: int) -> "ColumnSums":
        """Decode the total of several sites, whose encodings were added digit by digit."""
        numbers = iter(signed_totals(sums, _BYTES))
        return cls(tuple((next(numbers), next(numbers), next(numbers), next(numbers)) for _ in range(columns)))

    def encode(self) -> bytes:
        """Encode one site's sums. The length is the same for all sites."""
        return b"".join(number.to_bytes(_BYTES, "little", signed=True) for column in self.columns for number in column)

    def __add__(self, other: "ColumnSums") -> "ColumnSums":
        """Add column by column."""
        pairs = zip(self.columns, other.columns, strict=True)
        return ColumnSums(tuple((a[0] + b[0], a[1] + b[1], a[2] + b[2], a[3] + b[3]) for a, b in pairs))

    def parsed(self, content: bytes) -> "ColumnSums":
        """Decode one site's sums, expecting as many columns as this instance has. Raises RemoteError."""
        return ColumnSums.parse(content, len(self.columns))

    def pooled(self) -> Array:
        """Return each column's value count, missing count, mean and standard deviation, as float32 [4, columns]."""
        return np.array([_pooled(*column) for column in self.columns], np.float32).reshape(-1, 4).T.copy()


def _of(values: NDArray[np.float64]) -> tuple[int, int, int, int]:
    known = values[np.abs(values) < _FARTHEST / 2]  # also drops NaN; half the limit leaves room for rounding errors
    if len(known) < LEAST_ROWS:
        return 0, len(values), 0, 0
    total, squares = (_units(number) for number in (float(known.sum()), float(np.square(known).sum())))
    return len(known), len(values) - len(known), total, squares


def _units(number: float) -> int:
    return int(number) * _UNIT + round(math.modf(number)[0] * _UNIT)


def _pooled(values: int, missing: int, total: int, squares: int) -> tuple[float, float, float, float]:
    if not values:
        return 0.0, missing, 0.0, 0.0
    # Use integers: in floating point, this difference suffers catastrophic cancellation.
    variance = (squares * _UNIT * values - total * total) / (_UNIT * values) ** 2
    return values, missing, total / _UNIT / values, math.sqrt(max(variance, 0.0))


def pooled_in(layout: ModelLayout) -> TensorLayout | None:
    """Return the tensor that stores the pooled column statistics, or None if the model has none."""
    return next((each for each in layout if each.name.rpartition(".")[2] == POOLED and len(each.shape) == 2), None)


def with_pooled(model: bytes, pooled: Array) -> bytes:
    """Return the model with the pooled statistics filled in. Raises RemoteError if it has no tensor of that shape."""
    layout = network_in(model)
    place = pooled_in(layout)
    if place is None or place.shape != pooled.shape:
        raise RemoteError("the model has no tensor for the column statistics")
    return serialise({**parse_model(model, layout), place.name: pooled}, layout)


def known_in(model: bytes) -> Array | None:
    """Return the pooled statistics stored in a model, or None if it has no tensor for them."""
    layout = network_in(model)
    place = pooled_in(layout)
    return None if place is None else parse_model(model, layout)[place.name]


def columns_of(layout: ModelLayout) -> int:
    """Return the number of columns for which a model stores statistics."""
    found = pooled_in(layout)
    return 0 if found is None else found.shape[1]


def columns_to_tell(model: bytes) -> int:
    """Return the number of columns for which sites must report sums before they train this initial model.

    This is 0 if the model needs no statistics, or already has those of an earlier study: replacing them would change
    how its inputs are scaled.
    """
    layout = network_in(model)
    place = pooled_in(layout)
    return 0 if place is None or parse_model(model, layout)[place.name].any() else place.shape[1]
