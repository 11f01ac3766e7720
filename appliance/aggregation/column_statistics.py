"""What a site tells of its table's columns when a study begins: whole numbers that can be added over sites.

From the sum follow each column's mean and spread, as if one site had all rows. No value of any row is in it.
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
"""A site reports a column with fewer values as empty: from the sum of a few rows, a row could be recognised."""
MOST_COLUMNS = 2000
POOLED = "pooled"
"""The network's buffer for ``ColumnSums.pooled``."""
_FARTHEST = 2**60
"""A larger number is reported as missing: it stands for something else, such as an account."""
_UNIT = 2**72
"""Fine enough for the squares of small rates, too."""
_BYTES = 32
"""A sum over 2^40 rows fits, and the sums of many sites still do."""
_ROWS = 2**40


@dataclass(frozen=True, slots=True)
class ColumnSums:
    """For each column: values, missing ones, the sum of the values and of their squares, both in units of 2^-72."""

    columns: tuple[tuple[int, int, int, int], ...]

    @classmethod
    def none(cls, columns: int) -> "ColumnSums":
        """Return the sums of no rows."""
        return cls(((0, 0, 0, 0),) * columns)

    @classmethod
    def of(cls, table: NDArray[np.floating], rows: NDArray[np.int64] | None = None) -> "ColumnSums":
        """Return the sums of a table, [rows, columns]; NaN is a missing value. ``rows``: only of these."""
        chosen = slice(None) if rows is None else rows
        if len(table if rows is None else rows) < LEAST_ROWS:
            return cls.none(table.shape[1])
        return cls(tuple(_of(table[chosen, place].astype(np.float64)) for place in range(table.shape[1])))

    @classmethod
    def parse(cls, content: bytes, columns: int) -> "ColumnSums":
        """Return one site's sums. Raises RemoteError if the bytes are not valid sums."""
        if len(content) != 4 * _BYTES * columns:
            raise RemoteError("the sums' length is wrong")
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
        """Return the sums of several sites, whose encodings were added digit by digit."""
        numbers = iter(signed_totals(sums, _BYTES))
        return cls(tuple((next(numbers), next(numbers), next(numbers), next(numbers)) for _ in range(columns)))

    def encode(self) -> bytes:
        """Return the bytes of one site's sums; all sites' have the same length."""
        return b"".join(number.to_bytes(_BYTES, "little", signed=True) for column in self.columns for number in column)

    def __add__(self, other: "ColumnSums") -> "ColumnSums":
        """Return the sums of both together."""
        pairs = zip(self.columns, other.columns, strict=True)
        return ColumnSums(tuple((a[0] + b[0], a[1] + b[1], a[2] + b[2], a[3] + b[3]) for a, b in pairs))

    def parsed(self, content: bytes) -> "ColumnSums":
        """Return one site's sums of as many columns. Raises RemoteError."""
        return ColumnSums.parse(content, len(self.columns))

    def pooled(self) -> Array:
        """Return each column's count of values, of missing ones, mean and spread, float32 [4, columns]."""
        return np.array([_pooled(*column) for column in self.columns], np.float32).reshape(-1, 4).T.copy()


def _of(values: NDArray[np.float64]) -> tuple[int, int, int, int]:
    known = values[np.abs(values) < _FARTHEST / 2]  # no NaN either; half, as sums of floats are not exact
    if len(known) < LEAST_ROWS:
        return 0, len(values), 0, 0
    total, squares = (_units(number) for number in (float(known.sum()), float(np.square(known).sum())))
    return len(known), len(values) - len(known), total, squares


def _units(number: float) -> int:
    return int(number) * _UNIT + round(math.modf(number)[0] * _UNIT)


def _pooled(values: int, missing: int, total: int, squares: int) -> tuple[float, float, float, float]:
    if not values:
        return 0.0, missing, 0.0, 0.0
    # In whole numbers: the difference of two large squares would lose all its digits as floats.
    variance = (squares * _UNIT * values - total * total) / (_UNIT * values) ** 2
    return values, missing, total / _UNIT / values, math.sqrt(max(variance, 0.0))


def pooled_in(layout: ModelLayout) -> TensorLayout | None:
    """Return the tensor of a model that holds what ``ColumnSums.pooled`` returns; None if it has none."""
    return next((each for each in layout if each.name.rpartition(".")[2] == POOLED and len(each.shape) == 2), None)


def with_pooled(model: bytes, pooled: Array) -> bytes:
    """Return a model that knows what ``ColumnSums.pooled`` returned. Raises RemoteError if it has no place for that."""
    layout = network_in(model)
    place = pooled_in(layout)
    if place is None or place.shape != pooled.shape:
        raise RemoteError("the model has no place for what is known of the columns")
    return serialise({**parse_model(model, layout), place.name: pooled}, layout)


def known_in(model: bytes) -> Array | None:
    """Return what a model knows of the columns; None if it has no place for that."""
    layout = network_in(model)
    place = pooled_in(layout)
    return None if place is None else parse_model(model, layout)[place.name]


def columns_of(layout: ModelLayout) -> int:
    """Return how many columns' sums a network needs."""
    found = pooled_in(layout)
    return 0 if found is None else found.shape[1]


def columns_to_tell(model: bytes) -> int:
    """Return how many columns' sums the sites tell before they train a study's first model.

    0 if the model needs none, or was trained with the sums of an earlier study: other sums would change its input.
    """
    layout = network_in(model)
    place = pooled_in(layout)
    return 0 if place is None or parse_model(model, layout)[place.name].any() else place.shape[1]
