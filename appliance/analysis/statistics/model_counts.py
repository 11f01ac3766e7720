"""The counts that come before a regression, and the reasons for which they refuse it."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.methods import Cox, Glm, Linear, Logistic, Poisson
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.suppression import MERGE, is_few

_CHUNK_ROWS = 2**14
_CODINGS = (0, 1), (1, 2)
_ROWS_PER_VALUE = 5
"""A category's coefficient needs fewer rows than a number's, because the rows of its values are checked themselves."""


@dataclass(frozen=True, slots=True)
class _Value:
    """A category's value, or the value 0 or 1 of a number, and its index in the table of pairs."""

    column: str
    label: str
    index: int


def count_model_rows(analysis: Glm | Cox, columns: Columns) -> Sums[tuple[int, int]]:
    """Return the numbers of rows and of events. Raises AnalysisError unless the model's sums may be computed."""
    options, outcome = columns.options, analysis.event if isinstance(analysis, Cox) else analysis.outcome
    used = [
        each
        for each in (outcome, *analysis.terms, analysis.weights, getattr(analysis, "exposure", None))
        if each and each in options
    ]
    sources = [source for each in used if each in options.numbers for source in options.sources(each)]
    labels = [
        (column, label, code)
        for column in dict.fromkeys((*used, *sources))
        for code, label in enumerate(
            options.labels(column) if column in options.categories else [f"{column}=0", f"{column}=1"]
        )
    ]
    own = np.zeros((len(labels), len(labels)), np.int64)
    for start in range(0, len(columns), _CHUNK_ROWS):
        chunk = np.array(
            [columns[column][start : start + _CHUNK_ROWS] == code for column, _, code in labels], np.float32
        )
        own += (chunk @ chunk.T).astype(np.int64)
    rows, pairs = yield [np.array(len(columns)), own]
    values = [_Value(column, label, index) for index, (column, label, _) in enumerate(labels)]
    problems = itertools.chain(
        _size_errors(analysis, options, values, int(rows), pairs.diagonal().tolist()),
        _pair_errors(analysis, options, [each for each in values if each.column in used], int(rows), pairs),
        _interaction_errors(analysis, options, values, pairs),
    )
    if problem := next(problems, ""):
        raise AnalysisError(problem)
    return int(rows), int(pairs[1, 1])


def find_coded_numbers(analysis: Glm | Cox, columns: Columns) -> Sums[dict[str, tuple[int, ...]]]:
    """Return the declared numbers of a model that are only 0 and 1, or 1 and 2. They are categories in effect."""
    options, named = columns.options, [*columns.options.used_columns(analysis), *analysis.require]
    names = sorted({source for name in named if name in options.numbers for source in options.sources(name)})
    if options.version == 1 or not names:
        return {}
    totals = yield [[(~np.isin(columns[name], codes)).any() for codes in _CODINGS] for name in names]
    return {
        name: codes
        for name, own in zip(names, totals, strict=True)
        for codes, others in zip(_CODINGS, own, strict=True)
        if not others
    }


def _size_errors(
    analysis: Glm | Cox, options: Options, values: list[_Value], rows: int, counts: list[int]
) -> Iterator[str]:
    plain = [term for term in analysis.terms if term in options.categories and options.version > 1]
    discount = (MIN_ROWS - _ROWS_PER_VALUE) * len(options.coefficients(plain))
    if rows < (needed := MIN_ROWS * len(options.coefficients(analysis.terms)) - discount):
        rule = f"{MIN_ROWS} for each coefficient" + f", or {_ROWS_PER_VALUE} if it is a category's" * bool(plain)
        yield (
            f"too few complete rows: the terms {', '.join(analysis.terms)} need {needed}, which is {rule}; use fewer "
            "terms, or select more rows"
        )
    if isinstance(analysis, Poisson) and rows - counts[0] < MIN_ROWS:
        yield f"{analysis.outcome} is above 0 in fewer than {MIN_ROWS} complete rows; select more rows"
    for value, count in zip(values, counts, strict=True):
        is_outcome = value.column == values[0].column
        remedy = "select more rows" if is_outcome else "remove the term"
        if value.column in options.numbers:
            if is_few(rows - count):
                yield f"all but fewer than {MIN_ROWS} complete rows have {value.label}; {remedy}"
        elif count < MIN_ROWS and not (isinstance(analysis, Cox) and value.index == 0):
            remedy += "" if is_outcome else f", or {_rare_value_remedy(options)}"
            yield f"{value.label} has fewer than {MIN_ROWS} complete rows; {remedy}"


def _pair_errors(
    analysis: Glm | Cox, options: Options, values: list[_Value], rows: int, pairs: NDArray[np.int64]
) -> Iterator[str]:
    counts, outcome = pairs.diagonal().tolist(), values[0].column
    # A number that has only the values 0 and 1 is a category in effect.
    levels = [
        value
        for value in values
        if 0
        < counts[value.index]
        < rows
        == sum(counts[other.index] for other in values if other.column == value.column)
    ]
    for level in levels:
        zeros = pairs[0, level.index]
        is_separated = zeros == counts[level.index] or (isinstance(analysis, Logistic) and zeros == 0)
        if level.column != outcome and is_separated and not isinstance(analysis, Linear):
            yield (
                f"separation: {outcome} is the same in all rows with {level.label}, so its estimate is infinite; "
                f"remove the term, or {_rare_value_remedy(options)}"
            )
    summed = [level for level in levels if level.column != outcome or not isinstance(analysis, Cox)]
    for a, b in itertools.combinations(summed, 2):
        both = int(pairs[a.index, b.index])
        if is_few(counts[a.index] + counts[b.index] - 2 * both):
            yield (
                f"{a.label} and {b.label} differ in fewer than {MIN_ROWS} rows, which their sums would disclose; "
                f"remove the term {b.column}"
            )


def _interaction_errors(
    analysis: Glm | Cox, options: Options, values: list[_Value], pairs: NDArray[np.int64]
) -> Iterator[str]:
    for term in analysis.terms:
        levels = [
            [each for each in values if each.column == column]
            for column in options.factors(term)
            if column in options.categories
        ]
        for a, b in itertools.product(*levels) if len(levels) > 1 else ():
            if pairs[a.index, b.index] < MIN_ROWS:
                yield f"{a.label} with {b.label} has fewer than {MIN_ROWS} complete rows; remove {term}, or {MERGE}"


def _rare_value_remedy(options: Options) -> str:
    return "exclude this value with where" if options.version == 1 else MERGE
