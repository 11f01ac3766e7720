"""The counts that come before a regression, and the rules by which these counts reject the regression."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.share_comparison import compare_outcome, compare_values
from appliance.analysis.interface import Sums
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.methods import Cox, Glm, Linear, Logistic, Poisson, outcome_column
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.shares import value_findings
from appliance.analysis.statistics.suppression import MERGE, is_few
from appliance.analysis.versions import WITHHOLDING_VERSION
from appliance.common.small_counts import MIN_ROWS

_CHUNK_ROWS = 2**14
_CODINGS = (0, 1), (1, 2)
_ROWS_PER_VALUE = 5
"""The minimum number of rows for each coefficient of a category.

It is below the minimum for a number, because the rows of each category value are checked separately.
"""

# In the table of pairs, the outcome's values come first.
_OUTCOME_0 = 0
_OUTCOME_1 = 1


@dataclass(frozen=True, slots=True)
class _Value:
    """A category's value, or the value 0 or 1 of a number.

    Attributes:
        code: what the column's array holds in the rows with this value.
        index: the value's row and column in the table of pairs.
    """

    column: str
    label: str
    code: int
    index: int


@dataclass(frozen=True, slots=True)
class ModelCounts:
    """The number of a model's rows, and its table of pairs (see ``_count_pairs``), as totals over all sites."""

    rows: int
    pairs: NDArray[np.int64]

    @property
    def events(self) -> int:
        return int(self.pairs[_OUTCOME_1, _OUTCOME_1])

    def without(self, part: "ModelCounts") -> "ModelCounts":
        """Return the counts of the rows that remain without a subset of the rows."""
        return ModelCounts(rows=self.rows - part.rows, pairs=self.pairs - part.pairs)


def count_model_rows(analysis: Glm | Cox, columns: Columns) -> Sums[ModelCounts]:
    values = _model_values(analysis, columns.options)
    rows, pairs = yield [np.array(len(columns)), _count_pairs(columns, values)]
    return ModelCounts(rows=int(rows), pairs=pairs)


def find_count_error(analysis: Glm | Cox, options: Options, counts: ModelCounts) -> str:
    """Return why a model's sums must not be computed on rows with these counts; "" if they may be."""
    used = _model_columns(analysis, options)
    values = _model_values(analysis, options)
    used_values = [value for value in values if value.column in used]

    problems = itertools.chain(
        _size_errors(analysis, options, values, counts.rows, counts=counts.pairs.diagonal().tolist()),
        _pair_errors(analysis, options, used_values, counts.rows, counts.pairs),
        _interaction_errors(analysis, options, values, counts.pairs),
        _slope_errors(analysis, options, used_values, counts),
    )
    return next(problems, "")


def find_separated_terms(analysis: Glm | Cox, columns: Columns, counts: ModelCounts) -> NDArray[np.bool_]:
    """Return a mask of the terms with a level at which the other sites have no event, or (logistic) only events."""
    values = _model_values(analysis, columns.options)
    others = counts.pairs - _count_pairs(columns, values)
    outcomes = [_OUTCOME_1] if isinstance(analysis, Cox) else [_OUTCOME_0, _OUTCOME_1]
    is_separated = np.zeros(len(analysis.terms), np.bool_)
    for position, term in enumerate(analysis.terms):
        indices = [value.index for value in values if value.column == term]
        is_category = counts.pairs.diagonal()[indices].sum() == counts.rows
        is_separated[position] = is_category and not others[np.ix_(outcomes, indices)].all()
    return is_separated


def count_findings(analysis: Glm | Cox, columns: Columns, counts: ModelCounts) -> list[str]:
    """Return ``Plan.findings``."""
    values = _model_values(analysis, columns.options)
    findings: list[str] = []
    for name in _model_columns(analysis, columns.options):
        indices = [value.index for value in values if value.column == name]
        totals = counts.pairs.diagonal()[indices]
        if totals.sum() == counts.rows:  # a category, or a number that is always 0 or 1
            compare = compare_outcome if name == outcome_column(analysis) else compare_values
            findings += value_findings(columns, name, totals, compare)
    return findings


def _model_columns(analysis: Glm | Cox, options: Options) -> list[str]:
    used = [outcome_column(analysis)]
    used += [term for term in analysis.terms if term in options]
    if analysis.weights:
        used.append(analysis.weights)
    if isinstance(analysis, Poisson) and analysis.exposure:
        used.append(analysis.exposure)
    return used


def _model_values(analysis: Glm | Cox, options: Options) -> list[_Value]:
    used = _model_columns(analysis, options)
    return _list_values(used + _number_sources(used, options), options)


def _number_sources(names: list[str], options: Options) -> list[str]:
    """Return the declared columns behind the numeric columns in ``names``."""
    sources: list[str] = []
    for name in names:
        if name in options.numbers:
            sources += options.sources(name)
    return sources


def _list_values(names: list[str], options: Options) -> list[_Value]:
    values: list[_Value] = []
    for column in dict.fromkeys(names):
        if column in options.categories:
            labels = options.labels(column)
        else:
            labels = [f"{column}=0", f"{column}=1"]

        for code, label in enumerate(labels):
            values.append(_Value(column=column, label=label, code=code, index=len(values)))
    return values


def _count_pairs(columns: Columns, values: list[_Value]) -> NDArray[np.int64]:
    """Return the table of pairs: how many of this site's rows have both values. The diagonal has each value's count."""
    pairs = np.zeros((len(values), len(values)), np.int64)
    for start in range(0, len(columns), _CHUNK_ROWS):
        chunk = slice(start, start + _CHUNK_ROWS)
        masks = [columns[value.column][chunk] == value.code for value in values]
        indicators = np.array(masks, np.float32)
        pairs += (indicators @ indicators.T).astype(np.int64)
    return pairs


def find_coded_numbers(analysis: Glm | Cox, columns: Columns) -> Sums[dict[str, tuple[int, ...]]]:
    """Return the two values of each declared number of a model that has only 0 and 1, or only 1 and 2.

    These numbers are categories in effect.
    """
    options = columns.options
    sources = _number_sources([*options.used_columns(analysis), *analysis.require], options)
    names = sorted(set(sources))
    if options.version == 1 or not names:
        return {}

    flags = []
    for name in names:
        has_other_values = [not np.isin(columns[name], coding).all() for coding in _CODINGS]
        flags.append(has_other_values)
    totals = yield flags

    coded: dict[str, tuple[int, ...]] = {}
    for name, site_counts in zip(names, totals, strict=True):
        for coding, sites_with_other_values in zip(_CODINGS, site_counts, strict=True):
            if sites_with_other_values == 0:
                coded[name] = coding
    return coded


def _size_errors(
    analysis: Glm | Cox, options: Options, values: list[_Value], rows: int, counts: list[int]
) -> Iterator[str]:
    """Yield an error if the model has too few rows for its coefficients, and for each value with too few rows."""
    needed = MIN_ROWS * len(options.coefficients(analysis.terms))
    rule = f"{MIN_ROWS} for each coefficient"
    category_terms = [term for term in analysis.terms if term in options.categories]
    if category_terms and options.version > 1:
        needed -= (MIN_ROWS - _ROWS_PER_VALUE) * len(options.coefficients(category_terms))
        rule += f", or {_ROWS_PER_VALUE} if it is a category's"

    if rows < needed:
        yield (
            f"too few complete rows: the terms {', '.join(analysis.terms)} need {needed}, which is {rule}; use fewer "
            "terms, or select more rows"
        )
    if isinstance(analysis, Poisson) and rows - counts[_OUTCOME_0] < MIN_ROWS:
        yield f"{analysis.outcome} is above 0 in fewer than {MIN_ROWS} complete rows; select more rows"

    outcome = outcome_column(analysis)
    for value, count in zip(values, counts, strict=True):
        is_outcome = value.column == outcome
        is_censoring = isinstance(analysis, Cox) and value.index == _OUTCOME_0
        remedy = "select more rows" if is_outcome else "remove the term"

        if value.column in options.numbers:
            if is_few(rows - count):
                yield f"all but fewer than {MIN_ROWS} complete rows have {value.label}; {remedy}"
        elif count < MIN_ROWS and not is_censoring:
            if not is_outcome:
                remedy += f", or {_rare_value_remedy(options)}"
            yield f"{value.label} has fewer than {MIN_ROWS} complete rows; {remedy}"


def _pair_errors(
    analysis: Glm | Cox, options: Options, values: list[_Value], rows: int, pairs: NDArray[np.int64]
) -> Iterator[str]:
    """Yield an error for each level that separates the outcome, and for each two levels that differ in a few rows."""
    counts = pairs.diagonal().tolist()
    outcome = outcome_column(analysis)

    # A number that has only the values 0 and 1 is a category in effect.
    levels = []
    for value in values:
        covered_rows = sum(counts[other.index] for other in values if other.column == value.column)
        is_category = covered_rows == rows
        if is_category and 0 < counts[value.index] < rows:
            levels.append(value)
    term_levels = [level for level in levels if level.column != outcome]

    if not isinstance(analysis, Linear):
        for level in term_levels:
            zero_outcomes = pairs[_OUTCOME_0, level.index]
            has_no_events = zero_outcomes == counts[level.index]
            has_only_events = isinstance(analysis, Logistic) and zero_outcomes == 0
            if has_no_events or has_only_events:
                yield (
                    f"separation: {outcome} is the same in all rows with {level.label}, so its estimate is infinite; "
                    f"remove the term, or {_rare_value_remedy(options)}"
                )

    summed_levels = term_levels if isinstance(analysis, Cox) else levels
    for first, second in itertools.combinations(summed_levels, 2):
        in_both = int(pairs[first.index, second.index])
        in_only_one = counts[first.index] + counts[second.index] - 2 * in_both
        if is_few(in_only_one):
            yield (
                f"{first.label} and {second.label} differ in fewer than {MIN_ROWS} rows, which their sums would "
                f"disclose; remove the term {second.column}"
            )


def _interaction_errors(
    analysis: Glm | Cox, options: Options, values: list[_Value], pairs: NDArray[np.int64]
) -> Iterator[str]:
    """Yield an error for each combination of levels that has too few rows in an interaction of two categories."""
    for term in analysis.terms:
        categories = [column for column in options.factors(term) if column in options.categories]
        if len(categories) < 2:
            continue

        first_column, second_column = categories
        first_levels = [value for value in values if value.column == first_column]
        second_levels = [value for value in values if value.column == second_column]
        for first, second in itertools.product(first_levels, second_levels):
            if pairs[first.index, second.index] < MIN_ROWS:
                combination = f"{first.label} with {second.label}"
                yield f"{combination} has fewer than {MIN_ROWS} complete rows; remove {term}, or {MERGE}"


def _slope_errors(analysis: Glm | Cox, options: Options, values: list[_Value], counts: ModelCounts) -> Iterator[str]:
    """Yield an error for each level that has too few events in an interaction of a category with a number.

    The gradient sums the number over the events of each level, as a fit in that subgroup would.
    """
    if isinstance(analysis, Linear) or options.version < WITHHOLDING_VERSION:
        return

    for term in analysis.terms:
        levels_by_factor = [_levels_of(column, values, counts) for column in options.factors(term)]
        is_slope_by_level = any(levels_by_factor) and not all(levels_by_factor)
        if not is_slope_by_level:
            continue

        for level in itertools.chain.from_iterable(levels_by_factor):
            if rare := _rare_outcome(analysis, level, counts.pairs):
                remedy = f"remove {term}"
                if level.column in options.categories:
                    remedy += f", or {MERGE}"
                yield f"{level.label} has fewer than {MIN_ROWS} {rare}, which the term {term} would disclose; {remedy}"


def _levels_of(column: str, values: list[_Value], counts: ModelCounts) -> list[_Value]:
    """Return the values that occur in a category, or in a number that is always 0 or 1. Other numbers have none."""
    sizes = counts.pairs.diagonal()
    levels = [value for value in values if value.column == column and sizes[value.index] > 0]
    covered_rows = sum(sizes[level.index] for level in levels)
    return levels if covered_rows == counts.rows else []


def _rare_outcome(analysis: Glm | Cox, level: _Value, pairs: NDArray[np.int64]) -> str:
    """Return the kind of rows of which a level has too few for a subgroup; "" if it has enough of each."""
    rows = int(pairs[level.index, level.index])
    not_zero = rows - int(pairs[_OUTCOME_0, level.index])
    not_one = rows - int(pairs[_OUTCOME_1, level.index])

    if isinstance(analysis, Poisson):
        if not_zero < MIN_ROWS:
            return f"rows with {analysis.outcome} above 0"
        return f"rows with {analysis.outcome} other than 1" if is_few(not_one) else ""
    if not_zero < MIN_ROWS:
        return "events"
    if isinstance(analysis, Logistic) and not_one < MIN_ROWS:
        return "rows without an event"
    return ""


def _rare_value_remedy(options: Options) -> str:
    return "exclude this value with where" if options.version == 1 else MERGE
