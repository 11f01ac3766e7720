"""Sketches sets of a table's rows, and counts the persons in which a set differs from a recorded one.

With an identifier, the count is exact. Without one, a row's whole content stands for its person, and changes also with
a column that no study uses. An export may renumber its identifiers too. So two sets of the same definition differ in no
more persons than the histograms of their columns show.
"""

import functools
import hashlib
from collections.abc import Callable, Iterable
from typing import Annotated

import numpy as np
from msgspec import Meta, Struct
from numpy.typing import NDArray

from appliance.analysis.history import SummedRows
from appliance.common.small_counts import MIN_ROWS
from appliance.tables.cell_hashes import Hashes
from appliance.tables.equal_rows import count_distinct
from appliance.trainer.tabular.analysis_rows import TableRows
from appliance.trainer.tabular.sketches import (
    CAPACITY,
    SKETCH_BYTES,
    Residues,
    count_differences,
    hash_pairs,
    sketch,
    sketch_histogram,
)

_Sketch = Annotated[bytes, Meta(min_length=SKETCH_BYTES, max_length=SKETCH_BYTES)]
_MEMBERSHIP = ""
"""Stands for a column that has the same value in every row. No column has this name."""


class Identity(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What tells the persons of a table apart. By default, it is the content of their rows.

    Attributes:
        column: the column that identifies a person.
        is_declared: whether that is the dataset's ``id``, which is promised to stay the same in every export.
    """

    column: str = ""
    is_declared: bool = False


class SetSketch(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """A set of rows at this site.

    Attributes:
        definition: a digest of ``SummedRows.definition``.
        by_person: for each column and for ``_MEMBERSHIP``, the sketch of the persons with their values.
        histograms: for each column, the sketch of its values alone.
    """

    rows: int
    definition: bytes
    by_person: dict[str, _Sketch]
    histograms: dict[str, _Sketch]


class RowSketcher:
    """Sketches the rows of one table, under one key and one identity. Equal sets are sketched only once."""

    def __init__(self, table: TableRows, key: bytes, identity: Identity) -> None:
        self._table = table
        self._key = key
        self._identity = identity
        self._weights: dict[str, Residues] = {}
        self._sketches: dict[tuple[str, bytes, str], bytes] = {}

    def count_persons(self, rows: SummedRows) -> int:
        indices = _indices(rows)
        if not self._identity.column:
            return len(indices)
        return count_distinct(self._persons[indices])

    def sketch(self, rows: SummedRows) -> SetSketch:
        """Return what a record keeps of a set."""
        return SetSketch(
            rows=int(np.bitwise_count(rows.bits).sum()),
            definition=hashlib.sha256(self._key + rows.definition.encode()).digest()[:8],
            by_person=self._sketch_each(rows, (_MEMBERSHIP, *rows.columns), self._sketch_persons),
            histograms=self._sketch_each(rows, rows.columns, self._sketch_histogram),
        )

    def count_difference(self, own: SetSketch, earlier: SetSketch) -> int:
        """Return how many persons are in only one set, or differ in a column of both; at most ``MIN_ROWS``."""
        columns = sorted(own.by_person.keys() & earlier.by_person.keys())
        difference = _compare(own.by_person, earlier.by_person, columns)

        net_rows = abs(own.rows - earlier.rows)
        if difference and not self._identity.column:
            # A corrected row looks like a removed and an added one, so each such pair counts as one person.
            added_or_removed = _compare(own.by_person, earlier.by_person, [_MEMBERSHIP])
            difference -= _count_pairs(added_or_removed, net_rows)

        may_be_too_high = difference == CAPACITY if self._identity.is_declared else difference > 0
        if may_be_too_high and own.definition == earlier.definition:
            changed_cells = 0
            for column in own.histograms.keys() & earlier.histograms.keys():
                changed_cells += _count_pairs(_compare(own.histograms, earlier.histograms, [column]), net_rows)
            difference = min(difference, net_rows + changed_cells)
        return min(difference, MIN_ROWS)

    def _sketch_each(
        self, rows: SummedRows, columns: Iterable[str], compute: Callable[[NDArray[np.intp], str], bytes]
    ) -> dict[str, bytes]:
        set_digest = hashlib.sha256(rows.bits.data).digest()
        indices = None
        sketches = {}
        for column in columns:
            cache_key = (compute.__name__, set_digest, column)
            if cache_key not in self._sketches:
                if indices is None:
                    indices = _indices(rows)
                self._sketches[cache_key] = compute(indices, column)
            sketches[column] = self._sketches[cache_key]
        return sketches

    def _sketch_persons(self, indices: NDArray[np.intp], column: str) -> bytes:
        if column not in self._weights:
            self._weights[column] = hash_pairs(
                self._column_key(f"weight {column}"), self._persons, self._values(column)
            )
        return sketch(self._positions[indices], self._weights[column][indices])

    def _sketch_histogram(self, indices: NDArray[np.intp], column: str) -> bytes:
        return sketch_histogram(self._column_key(f"histogram {column}"), self._table.hash_values(column, indices))

    def _values(self, column: str) -> Hashes:
        if column == _MEMBERSHIP:
            return np.zeros(self._table.count, np.uint64)
        return self._table.hash_values(column, np.arange(self._table.count))

    def _column_key(self, purpose: str) -> bytes:
        return hashlib.sha256(self._key + purpose.encode()).digest()

    @functools.cached_property
    def _persons(self) -> Hashes:
        return self._table.hash_persons(self._identity.column)

    @functools.cached_property
    def _positions(self) -> Residues:
        return hash_pairs(self._column_key("position"), self._persons, self._values(_MEMBERSHIP))


def _indices(rows: SummedRows) -> NDArray[np.intp]:
    return np.flatnonzero(np.unpackbits(rows.bits).view(np.bool_))


def _compare(own: dict[str, bytes], earlier: dict[str, bytes], columns: list[str]) -> int:
    return count_differences([own[name] for name in columns], [earlier[name] for name in columns])


def _count_pairs(added_or_removed: int, net: int) -> int:
    """Return the lower of the numbers of added and of removed elements, from their sum and their difference."""
    return max(added_or_removed - net, 0) // 2
