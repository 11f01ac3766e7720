"""Finds the sets of rows that differ from an earlier study's set by 1 to 9 persons, counted over all sites.

Only counts of persons are summed. A site that has no record of an earlier set was not part of it, so all of its persons
differ. So do the persons of a site that was part of it, and takes no part now.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from appliance.analysis.history import EarlierRows, History, SummedRows
from appliance.analysis.interface import AnalysisError, Sums
from appliance.analysis.statistics.sparse_sums import Key, sum_by_key
from appliance.common.small_counts import MIN_ROWS

WAIT = f"Wait until {MIN_ROWS} persons differ"

_MASK_WORDS = 4
_WORD_BITS = 32
_KEY_LENGTH = 3 + _MASK_WORDS
_NAME_BYTES = 64


@dataclass(frozen=True, slots=True)
class Pair:
    """A set of this analysis and an earlier set, which have persons in common.

    Attributes:
        families: one bit for each family of ``rows``: 1 if the earlier set has it too.
        difference: the number of persons in which they differ. It is exact below ``MIN_ROWS``.
        own_difference: this site's part of that number.
        own_record: this site's comparison; None if the site has no record of the earlier set.
    """

    rows: SummedRows
    families: int
    difference: int
    own_difference: int
    own_record: EarlierRows | None


@dataclass(frozen=True, slots=True)
class Comparison:
    """How some sets of an analysis compare with those of earlier studies.

    Attributes:
        persons: the size of each set at all sites.
        repeated: the sets whose sums earlier studies have all had, which therefore reveal nothing new.
        near: for each set whose sums would reveal a few persons, the pair with the smallest difference.
    """

    persons: dict[SummedRows, int]
    repeated: set[SummedRows]
    near: dict[SummedRows, Pair]


def compare_sets(history: History, sets: Sequence[SummedRows], cohort: SummedRows) -> Sums[Comparison]:
    """Compare sets with all recorded ones. A difference does not count if all sites that have its persons allow it."""
    own_sizes = [history.count_persons(rows) for rows in sets]
    sizes, sites_with_records = yield [np.array(own_sizes, np.int64), history.has_records]
    persons = dict(zip(sets, sizes.tolist(), strict=True))
    if not sites_with_records:
        return Comparison(persons=persons, repeated=set(), near={})

    pairs = yield from _find_pairs(history, persons, own_sizes, cohort)
    repeated_families = dict.fromkeys(sets, 0)
    for pair in pairs:
        if pair.difference == 0:
            repeated_families[pair.rows] |= pair.families

    revealing = []
    for pair in pairs:
        new_families = pair.families & ~repeated_families[pair.rows]
        if new_families:
            revealing.append(pair)
    refused = yield from _without_allowed(history, revealing)

    near: dict[SummedRows, Pair] = {}
    for pair in sorted(refused, key=lambda pair: pair.difference):
        near.setdefault(pair.rows, pair)
    repeated = {rows for rows in sets if repeated_families[rows] == _mask(rows, frozenset(rows.families))}
    return Comparison(persons=persons, repeated=repeated, near=near)


def _find_pairs(
    history: History, persons: dict[SummedRows, int], own_sizes: list[int], cohort: SummedRows
) -> Sums[list[Pair]]:
    """Return the pairs that differ in fewer than ``MIN_ROWS`` persons, or in none."""
    sets = list(persons)
    own_records: dict[Key, EarlierRows] = {}
    # The difference begins as the size of both sets. Each site with a record subtracts those of its persons that match.
    own_matches: dict[Key, int] = {}
    for position, rows in enumerate(sets):
        for earlier in history.compare(rows, persons[rows], cohort):
            key = (position, earlier.id, earlier.persons, *_to_words(_mask(rows, earlier.families)))
            own_records[key] = earlier
            own_matches[key] = own_sizes[position] + earlier.own_persons - earlier.own_difference
    matches = yield from sum_by_key(own_matches, _KEY_LENGTH, expected_keys=len(sets))

    pairs = []
    for key, matching in matches.items():
        position, _, earlier_persons, *words = key
        if not 0 <= position < len(sets):
            raise AnalysisError("a site has sent false numbers in the comparison with earlier studies")

        rows = sets[position]
        difference = persons[rows] + earlier_persons - matching
        if matching > 0 and difference < MIN_ROWS:
            record = own_records.get(key)
            own_difference = own_sizes[position] if record is None else record.own_difference
            pair = Pair(
                rows=rows,
                families=_from_words(words),
                difference=difference,
                own_difference=own_difference,
                own_record=record,
            )
            pairs.append(pair)
    return pairs


def _without_allowed(history: History, pairs: list[Pair]) -> Sums[list[Pair]]:
    """Return the pairs that differ in a person of a site that does not allow it."""
    if not pairs:
        return []

    is_allowed = history.allows_difference
    own_objections = [pair.own_difference > 0 and not is_allowed for pair in pairs]
    (objections,) = yield [np.array(own_objections)]
    return [pair for pair, count in zip(pairs, objections.tolist(), strict=True) if count]


def report_own_persons(history: History, pair: Pair) -> None:
    """Tell this site's operator if its permission is among those that a pair lacks."""
    if pair.own_difference > 0 and not history.allows_difference:
        history.report()


def describe_refusal(history: History, pair: Pair, subject: str, remedy: str) -> Sums[str]:
    """Return the error for the rows that ``subject`` names, which all members read."""
    report_own_persons(history, pair)
    study = yield from _name_earlier_study(pair)
    return (
        f"{subject} differ from those of the earlier study {study} by fewer than {MIN_ROWS} persons, whom subtraction "
        f"would reveal. {remedy}. Or have their sites, whose trainers have logged a warning, run study approve "
        "--allow-difference, and start this study again"
    )


def _name_earlier_study(pair: Pair) -> Sums[str]:
    """Return the name of the study that has summed a pair's earlier set. Only some sites may know it."""
    name = "" if pair.own_record is None else pair.own_record.study
    padded_name = name.encode().ljust(_NAME_BYTES, b"\0")
    name_sums, sites = yield [np.frombuffer(padded_name, np.uint8), pair.own_record is not None]

    name_bytes = name_sums // max(int(sites), 1)
    return name_bytes.astype(np.uint8).tobytes().rstrip(b"\0").decode(errors="replace")


def _mask(rows: SummedRows, families: frozenset[str]) -> int:
    """Return a bit for each of the set's families that is among ``families``. The last bit stands for all beyond it."""
    last_bit = _MASK_WORDS * _WORD_BITS - 1
    mask = 0
    for position, family in enumerate(rows.families):
        if family in families:
            mask |= 1 << min(position, last_bit)
    return mask


def _to_words(mask: int) -> list[int]:
    return [(mask >> (word * _WORD_BITS)) % 2**_WORD_BITS for word in range(_MASK_WORDS)]


def _from_words(words: list[int]) -> int:
    return sum(value << (word * _WORD_BITS) for word, value in enumerate(words))
