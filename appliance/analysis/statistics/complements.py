"""Finds the sets of rows that must be withheld with those that are near an earlier study's.

All rows minus the other groups, or minus the other entries, are the withheld rows. So a study must not sum sets of
which a withheld set is a linear combination.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from appliance.analysis.history import SummedRows
from appliance.analysis.interface import Sums
from appliance.analysis.statistics.differencing import LARGE_PRIME, Integers, count_common_rows
from appliance.analysis.statistics.near_sets import Comparison
from appliance.common.small_counts import MIN_ROWS


class _Secret(NamedTuple):
    """Disjoint near sets whose union must not follow from the other sets, and this site's few persons in it."""

    parts: list[SummedRows]
    own_persons: int


def find_complements(comparison: Comparison, partitions: Sequence[Sequence[SummedRows]]) -> Sums[dict[SummedRows, int]]:
    """Return the sets to withhold besides the near ones, each with the few persons of this site that it would reveal.

    ``partitions`` has lists of disjoint sets, such as the groups of each table. Larger sets are kept first.
    """
    secrets = _list_secrets(comparison, partitions)
    if not secrets:
        return {}

    sets = list(comparison.persons)
    gram = yield from count_common_rows([rows.bits for rows in sets], len(sets))
    positions = {rows: position for position, rows in enumerate(sets)}

    # Earlier studies have summed the repeated sets, so withholding one protects nobody.
    shown = [rows for rows in sets if rows not in comparison.near]
    shown.sort(key=lambda rows: (rows not in comparison.repeated, -comparison.persons[rows]))

    complements: dict[SummedRows, int] = {}
    for secret in secrets:
        families = set(secret.parts[0].families)
        related = [rows for rows in shown if rows not in complements and families.intersection(rows.families)]
        for rows in _find_completing(secret, related, gram, positions):
            if rows in comparison.repeated:
                break
            complements[rows] = secret.own_persons
    return complements


def _list_secrets(comparison: Comparison, partitions: Sequence[Sequence[SummedRows]]) -> list[_Secret]:
    """Return each near set, and the near sets of each partition together if they too differ in only a few persons."""
    secrets = [_Secret([rows], pair.own_difference) for rows, pair in comparison.near.items()]
    for partition in partitions:
        pairs = [comparison.near[rows] for rows in partition if rows in comparison.near]
        if len(pairs) > 1 and sum(pair.difference for pair in pairs) < MIN_ROWS:
            own_persons = sum(pair.own_difference for pair in pairs)
            secrets.append(_Secret([pair.rows for pair in pairs], own_persons))
    return secrets


def _find_completing(
    secret: _Secret, candidates: Sequence[SummedRows], gram: Integers, positions: Mapping[SummedRows, int]
) -> list[SummedRows]:
    """Take the candidates in turn, and return each with which the secret would be a combination of those taken."""
    indices = [positions[rows] for rows in candidates]
    secret_overlaps = gram[[positions[rows] for rows in secret.parts]].sum(axis=0)
    secret_size = secret_overlaps[[positions[rows] for rows in secret.parts]].sum()

    # The Gram matrix of the candidates and, last, the secret. Taking a set removes its direction from all of them.
    residual = np.empty((len(indices) + 1, len(indices) + 1), np.int64)
    residual[:-1, :-1] = gram[np.ix_(indices, indices)]
    residual[-1, :-1] = residual[:-1, -1] = secret_overlaps[indices]
    residual[-1, -1] = secret_size
    residual %= LARGE_PRIME

    completing = []
    for position, rows in enumerate(candidates):
        pivot_row = residual[position]
        if pivot_row[position] == 0:  # it is a combination of the sets taken
            continue

        reduced = (residual * pivot_row[position] - np.outer(pivot_row, pivot_row)) % LARGE_PRIME
        if reduced[-1, -1] == 0:
            completing.append(rows)
        else:
            residual = reduced
    return completing
