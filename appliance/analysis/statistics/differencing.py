"""Finds sums of values that, added to or subtracted from each other, would give a sum over 1 to 9 rows.

Only counts are used. The sets of rows are vectors of zeros and ones, and their pairwise overlaps are a Gram matrix. An
integer combination with a squared length of 1 to 9 covers at most 9 rows, so this is a search for a short vector in a
lattice. Pairwise (Lagrange) reduction finds every such pair, and most larger combinations.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import Sums, together
from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.columns import Columns
from appliance.common.small_counts import MIN_ROWS

LARGE_PRIME = 2**31 - 1
"""Elimination modulo this number is exact in int64, and so gives the same result on every machine."""
_CHUNK_BYTES = 2**11
_MAX_SWEEPS = 50

# The values of ``RowSet.dispensability``. In a conflict, the sets with the highest value are withheld first.
INDISPENSABLE = 0
OVERALL_MEAN = 1
GROUP_MEAN = 2
SITE_COMPARISON = 3

Integers = NDArray[np.int64]


@dataclass(slots=True, eq=False)
class RowSet:
    """The rows of ``columns`` that have the given level in each of ``levels``, and a value in each of ``present``.

    Attributes:
        families: the kinds of sums over these rows, such as the sums of one column. Only sums of the same family can
            be subtracted from each other.
        scope: the table, and any subgroup or site, for messages.
        levels: pairs of a column and the code that the rows have in that column.
        dispensability: above 0 if the table can do without this set's sums. In a conflict, the sets with the highest
            dispensability are withheld.
        is_withheld: whether this set's values must not be summed, because of a conflict or with its whole group.
    """

    columns: Columns
    families: tuple[Hashable, ...]
    scope: str
    levels: tuple[tuple[str, int], ...] = ()
    present: tuple[str, ...] = ()
    dispensability: int = INDISPENSABLE
    is_withheld: bool = False

    @property
    def label(self) -> str:
        parts = [self.level_label, self.scope]
        return " in ".join(part for part in parts if part)

    @property
    def level_label(self) -> str:
        return " with ".join(self._label_of(column, code) for column, code in self.levels)

    def _label_of(self, column: str, code: int) -> str:
        options = self.columns.options
        if column not in options.categories:
            return f"{column}={code}"

        labels = [*options.labels(column), f"{column} missing"]
        return labels[code]

    def bits(self, size: int) -> NDArray[np.uint8]:
        """Return one packed bit for each of the first ``size`` rows of the site's table: 1 for a row of this set."""
        mask = self.columns.has_values(self.present)
        for column, code in self.levels:
            has_level = self.columns[column] == code
            mask &= has_level

        is_member = np.zeros(size, bool)
        is_member[self.columns.index[mask]] = True
        return np.packbits(is_member)


@dataclass(frozen=True, slots=True)
class Plan:
    """A table that has enough rows: the sets of rows whose values it would sum, and the generator that sums them.

    Attributes:
        findings: how this site's counts differ from the totals; ``compute`` may add more. They stay at the site.
        hidden_levels: the labels of the levels whose size this table hides, to protect a small count.
    """

    sets: list[RowSet]
    compute: Callable[[], Sums[ResultTable]]
    findings: list[str] = field(default_factory=list)
    hidden_levels: list[str] = field(default_factory=list)


def column_families(columns: Columns, names: Iterable[str]) -> tuple[Hashable, ...]:
    """Return the families of plain sums of these columns. A derived number is in the families of its sources."""
    options = columns.options
    families = []
    for name in names:
        if name in options.numbers:
            families += [("column", source) for source in options.sources(name)]
    return tuple(families)


@dataclass(frozen=True, slots=True)
class Overlaps:
    """The sets of each family, with their Gram matrix over all sites."""

    grams: dict[tuple[RowSet, ...], Integers]

    def find_conflicts(self, *, ignores_small: bool = False) -> list[list[RowSet]]:
        """Return at most one conflict for each family: sets whose sums would together disclose a few rows.

        If a conflict has dispensable sets, they are withheld instead. ``ignores_small`` leaves out the sets that have
        few rows themselves.
        """
        min_rows = MIN_ROWS if ignores_small else 1
        conflicts = []
        for family, gram in self.grams.items():
            conflict = _withhold_dispensable(family, gram, is_counted=gram.diagonal() >= min_rows)
            if conflict:
                conflicts.append(conflict)
        return conflicts


def count_overlaps(sets: Sequence[RowSet]) -> Sums[Overlaps]:
    """Count the common rows of each two sets of a family, in one sum."""
    sets_by_family: dict[Hashable, list[RowSet]] = {}
    for row_set in dict.fromkeys(sets):
        for key in dict.fromkeys(row_set.families):
            sets_by_family.setdefault(key, []).append(row_set)

    # Families with the same sets need only one search.
    all_families = [tuple(members) for members in sets_by_family.values()]
    families = list(dict.fromkeys(all_families))
    if not families:
        return Overlaps(grams={})

    last_position = max(row_set.columns.index.max(initial=0) for row_set in sets)
    size = int(last_position) + 1
    parts = {family: count_common_rows((row_set.bits(size) for row_set in family), len(family)) for family in families}
    grams = yield from together(parts)
    return Overlaps(grams=grams)


def count_common_rows(bits: Iterable[NDArray[np.uint8]], count: int) -> Sums[Integers]:
    """Return the Gram matrix of ``count`` sets over all sites. Each has one packed bit for each of this site's rows."""
    (triangle,) = yield [_overlaps(np.array(list(bits)))]

    gram = np.empty((count, count), np.int64)
    rows, columns = np.triu_indices(count)
    gram[rows, columns] = triangle
    gram[columns, rows] = triangle
    return gram


def _withhold_dispensable(family: Sequence[RowSet], gram: Integers, is_counted: NDArray[np.bool_]) -> list[RowSet]:
    """Resolve conflicts by withholding sets. Return the first conflict without a dispensable set; empty if none."""
    while conflict := _find_conflict(family, gram, is_counted):
        highest = max(row_set.dispensability for row_set in conflict)
        if highest == INDISPENSABLE:
            return conflict

        # All groups of a column go together: a single group would follow from the other groups and their total.
        chosen = {(row_set.scope, row_set.present) for row_set in conflict if row_set.dispensability == highest}
        for row_set in family:
            is_chosen = (row_set.scope, row_set.present) in chosen
            if is_chosen and row_set.dispensability == highest:
                row_set.is_withheld = True
    return []


def _find_conflict(family: Sequence[RowSet], gram: Integers, is_counted: NDArray[np.bool_]) -> list[RowSet]:
    """Return a conflict among the counted sets that are not withheld; empty if none is found."""
    is_summed = [not row_set.is_withheld for row_set in family]
    candidates = np.flatnonzero(is_counted & is_summed)
    candidate_gram = gram[np.ix_(candidates, candidates)]
    combination = find_short_combination(candidate_gram)
    return [family[int(candidates[index])] for index in combination]


def _overlaps(bits: NDArray[np.uint8]) -> Integers:
    """Return the number of this site's rows in each pair of sets, as the upper triangle of the Gram matrix."""
    gram = np.zeros((len(bits), len(bits)), np.int64)
    for start in range(0, bits.shape[1], _CHUNK_BYTES):
        packed = bits[:, start : start + _CHUNK_BYTES]
        chunk = np.unpackbits(packed, axis=1).astype(np.float32)
        gram += (chunk @ chunk.T).astype(np.int64)
    return gram[np.triu_indices(len(bits))]


def find_short_combination(gram: Integers) -> list[int]:
    """Return the indices of sets that combine to a squared length of 1 to 9; empty if none are found."""
    gram = gram.copy()
    basis = np.eye(len(gram), dtype=np.int64)
    for _ in range(_MAX_SWEEPS):
        coefficients = _find_short_vector(gram, basis)
        if coefficients is not None:
            return [int(index) for index in np.flatnonzero(coefficients)]

        has_changed = _reduce(gram, basis)
        if not has_changed:
            return []

    # The search did not converge, so no set is known to be safe.
    return list(range(len(gram)))


def _find_short_vector(gram: Integers, basis: Integers) -> Integers | None:
    """Return a short basis vector, or else a short sum or difference of two basis vectors; None if there is neither."""
    lengths = gram.diagonal()
    short_vectors = np.flatnonzero(_is_short(lengths))
    if len(short_vectors) > 0:
        return np.asarray(basis[short_vectors[0]])

    pair_lengths = lengths[:, None] + lengths - 2 * abs(gram)
    short_pairs = np.argwhere(_is_short(pair_lengths))
    if len(short_pairs) > 0:
        first, second = short_pairs[0]
        sign = np.sign(gram[first, second])
        return np.asarray(basis[first] - sign * basis[second])
    return None


def _is_short(lengths: Integers) -> NDArray[np.bool_]:
    return (lengths > 0) & (lengths < MIN_ROWS)


def _reduce(gram: Integers, basis: Integers) -> bool:
    """Subtract each vector, the shortest first, from the vectors that it shortens. Return whether any has changed.

    Both arguments are modified in place.
    """
    has_changed = False
    for index in np.argsort(gram.diagonal(), kind="stable"):
        length = gram[index, index]
        if length < MIN_ROWS:
            continue

        overlaps = gram[index].copy()
        is_shortened = 2 * abs(overlaps) > length
        nearest_multiples = (2 * overlaps + length) // (2 * length)  # overlaps / length, rounded
        factors = np.where(is_shortened, nearest_multiples, 0)
        factors[index] = 0

        rows = np.flatnonzero(factors)
        basis[rows] -= factors[rows, None] * basis[index]
        gram[rows] -= factors[rows, None] * overlaps
        gram[:, rows] -= gram[:, [index]] * factors[rows]
        if len(rows) > 0:
            has_changed = True
    return has_changed


def rank_modulo(integers: Integers, prime: int) -> int:
    """Return a matrix's rank by elimination modulo a prime of up to 31 bits, which is the same on every machine."""
    matrix = integers % prime
    rank = 0
    while matrix.size:
        candidates = np.flatnonzero(matrix[:, 0])
        if len(candidates) > 0:
            pivot_row = matrix[candidates[0]]
            matrix = (matrix * pivot_row[0] - np.outer(matrix[:, 0], pivot_row)) % prime
            rank += 1
        matrix = matrix[:, 1:]
    return rank
