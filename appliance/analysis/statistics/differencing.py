"""Finds sums of values that, added to or subtracted from each other, would give a sum over 1 to 9 rows.

Only counts are used. The sets of rows are vectors of zeros and ones, and their pairwise overlaps are a Gram matrix. An
integer combination with a squared length of 1 to 9 covers at most 9 rows, so this is a search for a short vector in a
lattice. Pairwise (Lagrange) reduction finds every such pair, and most larger combinations.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums
from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.options import MIN_ROWS

_CHUNK_BYTES = 2**11
_MAX_SWEEPS = 50

Integers = NDArray[np.int64]


@dataclass(slots=True, eq=False)
class RowSet:
    """The rows of ``columns`` that have the given level in each of ``levels``, and a value in each of ``present``.

    Attributes:
        families: the kinds of sums over these rows. Only sums of one kind can be subtracted, such as those of a column.
        scope: the table, and any subgroup or site, for messages.
        dispensability: above 0 if its table can do without its sums. In a conflict, the highest is withheld.
        is_withheld: set by ``find_conflicts``.
    """

    columns: Columns
    families: tuple[Hashable, ...]
    scope: str
    levels: tuple[tuple[str, int], ...] = ()
    present: tuple[str, ...] = ()
    dispensability: int = 0
    is_withheld: bool = False

    @property
    def label(self) -> str:
        options = self.columns.options
        names = [
            [*options.labels(column), f"{column} missing"][code] if column in options.categories else f"{column}={code}"
            for column, code in self.levels
        ]
        return " in ".join(filter(None, (" with ".join(names), self.scope)))

    def bits(self, size: int) -> NDArray[np.uint8]:
        mask, result = self.columns.has_values(self.present), np.zeros(size, bool)
        for column, code in self.levels:
            mask &= self.columns[column] == code
        result[self.columns.index[mask]] = True
        return np.packbits(result)


@dataclass(frozen=True, slots=True)
class Plan:
    """A table that has passed its counts: the rows whose values it would sum, and the generator that does so."""

    sets: list[RowSet]
    compute: Callable[[], Sums[ResultTable]]


def column_families(columns: Columns, names: Iterable[str]) -> tuple[Hashable, ...]:
    """Return the families of plain sums of these columns. A derived number is in those of its sources."""
    options = columns.options
    return tuple(("column", source) for name in names if name in options.numbers for source in options.sources(name))


def find_conflicts(sets: Sequence[RowSet], *, ignores_small: bool = False) -> Sums[list[list[RowSet]]]:
    """Return, for each family that has some, sets whose sums would together disclose a few rows. It takes one sum.

    A dispensable set is withheld instead. ``ignores_small`` leaves out the sets that have few rows themselves.
    """
    members: dict[Hashable, dict[RowSet, None]] = {}
    for each in sets:
        for family in each.families:
            members.setdefault(family, {})[each] = None
    families = [*dict.fromkeys(map(tuple, members.values()))]
    if not families:
        return []
    size = 1 + max(int(each.columns.index.max(initial=0)) for each in sets)
    totals = yield [_overlaps(family, size) for family in families]
    conflicts = []
    for family, triangle in zip(families, totals, strict=True):
        gram, upper = np.empty((len(family), len(family)), np.int64), np.triu_indices(len(family))
        gram[upper] = gram[upper[::-1]] = triangle
        is_counted = gram.diagonal() >= (MIN_ROWS if ignores_small else 1)
        while conflict := _search(family, gram, is_counted):
            if not (most := max(each.dispensability for each in conflict)):
                conflicts.append(conflict)
                break
            # All groups of a column go together: a single one would follow from the others and their total.
            chosen = {(each.scope, each.present) for each in conflict if each.dispensability == most}
            for each in family:
                each.is_withheld |= each.dispensability == most and (each.scope, each.present) in chosen
    return conflicts


def _search(family: Sequence[RowSet], gram: Integers, is_counted: NDArray[np.bool_]) -> list[RowSet]:
    kept = np.flatnonzero(is_counted & [not each.is_withheld for each in family])
    return [family[kept[index]] for index in find_short_combination(gram[np.ix_(kept, kept)])]


def _overlaps(sets: Sequence[RowSet], size: int) -> Integers:
    bits, gram = np.array([each.bits(size) for each in sets]), np.zeros((len(sets), len(sets)), np.int64)
    for start in range(0, bits.shape[1], _CHUNK_BYTES):
        chunk = np.unpackbits(bits[:, start : start + _CHUNK_BYTES], axis=1).astype(np.float32)
        gram += (chunk @ chunk.T).astype(np.int64)
    return gram[np.triu_indices(len(sets))]


def find_short_combination(gram: Integers) -> list[int]:
    """Return the indices of sets that combine to a squared length of 1 to 9; empty if none are found."""
    gram, basis = gram.copy(), np.eye(len(gram), dtype=np.int64)
    for _ in range(_MAX_SWEEPS):
        lengths = gram.diagonal()
        for index in np.flatnonzero(_is_short(lengths))[:1]:
            return [*map(int, np.flatnonzero(basis[index]))]
        for a, b in np.argwhere(_is_short(lengths[:, None] + lengths - 2 * abs(gram)))[:1]:
            return [*map(int, np.flatnonzero(basis[a] - np.sign(gram[a, b]) * basis[b]))]
        if not _reduce(gram, basis):
            return []
    return [*range(len(gram))]  # a search that has not ended has cleared no set


def _is_short(lengths: Integers) -> NDArray[np.bool_]:
    return (lengths > 0) & (lengths < MIN_ROWS)


def _reduce(gram: Integers, basis: Integers) -> bool:
    """Subtract each vector, the shortest first, from those that it shortens. Return whether any has changed."""
    has_changed = False
    for index in np.argsort(gram.diagonal(), kind="stable"):
        length, overlaps = gram[index, index], gram[index].copy()
        if length >= MIN_ROWS:
            factors = np.where(2 * abs(overlaps) > length, (2 * overlaps + length) // (2 * length), 0)
            factors[index] = 0
            rows = np.flatnonzero(factors)
            basis[rows] -= factors[rows, None] * basis[index]
            gram[rows] -= factors[rows, None] * overlaps
            gram[:, rows] -= gram[:, [index]] * factors[rows]
            has_changed |= bool(len(rows))
    return has_changed
