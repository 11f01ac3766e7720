"""Regressions as they are shown.

A model of categories alone is a table of counts in another form. In any model of events, a coefficient's variance
is about one divided by the events of its value, if they are few.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.hidden_counts import MISSING, HiddenCell, HiddenCounts
from appliance.analysis.statistics.methods import Cox, Linear, Regression, outcome_column
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.rounding import decimals_for, round_to, with_note
from appliance.analysis.statistics.suppression import HIDDEN
from appliance.common.small_counts import MIN_ROWS

_INTERCEPT = "intercept"
_FIT_DETAILS = {"log_likelihood", "deviance", "dispersion", "residual_sd"}
_ERROR_DIGITS = 3
_LINEAR_ERROR_DIGITS = 2
"""A linear model's standard errors depend on the counts of its terms' values, and on little else."""
_MIN_VARIANCE = 1 / MIN_ROWS
"""A value whose coefficient has a lower variance has more than a few events."""
_Row = dict[str, Any]


def protect_model(table: ResultTable, analysis: Regression, options: Options, hidden: HiddenCounts) -> ResultTable:
    """Withhold the estimates from which a hidden count follows, and the figures that would give them or the count.

    The table has the overall fit, or those of the subgroups or sites.
    """
    model = _Model(analysis, options, hidden)
    rows = table.records()
    withheld = model.find_revealing(rows)
    has_hidden_count = not isinstance(analysis, Cox) and model.has_hidden_count
    if not withheld and not has_hidden_count and not model.hides_events:
        return table

    # The other terms of a Cox model say nothing about its counts.
    is_rounded = isinstance(analysis, Linear) or model.is_categorical
    digits = _LINEAR_ERROR_DIGITS if isinstance(analysis, Linear) else _ERROR_DIGITS
    for row in rows:
        if row["term"] in withheld:
            row |= {"estimate": None, "std_error": None}
        elif is_rounded and row["std_error"]:
            row["estimate"] = round_to(row["estimate"], decimals_for(row["std_error"], _ERROR_DIGITS))
            row["std_error"] = round_to(row["std_error"], decimals_for(row["std_error"], digits))

    details = dict(table.details)
    if model.hides_events and "events" in details:
        details["events"] = HIDDEN
    table = replace(table.with_records(rows), details=details)
    if isinstance(analysis, Cox) and not withheld:
        return table

    table = _without_fit(table, model.tested_names(withheld), is_rounded=is_rounded)
    if listed := [term for term in dict.fromkeys(row["term"] for row in rows) if term in withheld]:
        table = with_note(table, f"No estimate for {', '.join(listed)}, which would give a hidden count.")
    if is_rounded:
        table = with_note(table, f"To protect hidden counts, the standard errors have {digits} digits.")
    return table


def protect_subgroups(table: ResultTable, analysis: Regression, options: Options, hidden: HiddenCounts) -> ResultTable:
    """Withhold what a table of subgroups says about the hidden counts within each subgroup."""
    by = analysis.by or ""
    rows = table.records()

    if hidden.has_group_sizes(options.required_columns(analysis), by):
        for row in rows:
            if row["rows"] is not None:
                row["rows"] = HIDDEN
            if row.get("residual_df"):
                row["residual_df"] = max(round(row["residual_df"], -1), MIN_ROWS // 2)
        table = with_note(table.with_records(rows), "The subgroups' sizes would give a hidden count.")

    columns = [outcome_column(analysis), *analysis.terms]
    cells = [cell for column in columns for cell in hidden.find(by, column)]
    if not cells or not _Model(analysis, options, hidden).is_categorical:
        return table

    groups = _labels(cells, by, options)
    for row in rows:
        if row["group"] in groups:
            row |= {"estimate": None, "std_error": None}
    table = replace(table.with_records(rows), tests=[])
    return with_note(table, f"No estimates for {', '.join(groups)}, which would give a hidden count.")


class _Model:
    """A regression's columns, and the hidden counts of their values.

    Attributes:
        is_categorical: whether the estimates follow from the counts of categories, and the outcome's sums.
        hides_events: whether the total of the outcome is hidden.
        hidden_pairs: for each term, its hidden counts in all rows, or with a value of an earlier term.
    """

    def __init__(self, analysis: Regression, options: Options, hidden: HiddenCounts) -> None:
        self._analysis = analysis
        self._options = options.restricted(analysis.where)
        self._hidden = hidden
        self._outcome = outcome_column(analysis)
        self._columns = [term for term in analysis.terms if term in options]

        are_categories = all(column in options.categories for column in self._columns)
        self.is_categorical = are_categories and not isinstance(analysis, Cox)
        self.hides_events = hidden.has_values(self._outcome)

        self.hidden_pairs: dict[str, list[HiddenCell]] = {}
        for position, column in enumerate(self._columns):
            for other in [None, *self._columns[:position]]:
                if cells := _of_values(hidden.find(column, other)):
                    self.hidden_pairs.setdefault(column, []).extend(cells)

    @property
    def has_hidden_count(self) -> bool:
        """Whether the count of a term's value is hidden: in all rows, with another term, or with the outcome."""
        return bool(self.hidden_pairs) or any(self._with_outcome(column) for column in self._columns)

    def find_revealing(self, rows: list[_Row]) -> set[str]:
        """Return the names of the coefficients whose estimate or standard error gives a hidden count."""
        if self.hides_events and self.is_categorical:
            return {row["term"] for row in rows}

        names = set()
        for column in self._columns:
            cells = self._with_outcome(column)
            if self.is_categorical:
                cells += self.hidden_pairs.get(column, [])
                names.update(self._coefficients_of(column, cells))
            else:
                few_events = [cell for cell in cells if self._has_few_events(cell)]
                candidates = self._coefficients_of(column, few_events)
                names.update(candidates if isinstance(self._analysis, Linear) else _imprecise(candidates, rows))
            names.update(self._coefficients_of(column, self._from_adjustment(column)))

        if names or self.hides_events:
            names.add(_INTERCEPT)
        return names & {row["term"] for row in rows}

    def tested_names(self, withheld: set[str]) -> set[str]:
        """Return the names of the tests that use any of the withheld coefficients."""
        terms = [term for term in self._analysis.terms if withheld.intersection(self._options.coefficients([term]))]
        return {*terms, *withheld}

    def _with_outcome(self, column: str) -> list[HiddenCell]:
        return _of_values(self._hidden.find(column, self._outcome))

    def _from_adjustment(self, column: str) -> list[HiddenCell]:
        """Return the hidden counts of a term and an earlier one, if linear models have them both together and apart.

        A crude estimate differs from the adjusted one by the other term's estimate times the difference of its shares.
        """
        if not isinstance(self._analysis, Linear):
            return []

        linear_models = [other for other in self._options.analyses if isinstance(other, Linear)]
        term_lists = [other.terms for other in linear_models if other.outcome == self._outcome]
        cells = []
        for terms in term_lists:
            earlier_terms = terms[: terms.index(column)] if column in terms else []
            for earlier in earlier_terms:
                are_apart = any((column in others) != (earlier in others) for others in term_lists)
                if are_apart and earlier in self._options:
                    cells += self._hidden.find(column, earlier)
        return _of_values(cells)

    def _has_few_events(self, cell: HiddenCell) -> bool:
        """Return whether a cell is a small number of events or, in a logistic model, of rows without an event."""
        if isinstance(self._analysis, Cox) and cell.group is not None:
            no_event = self._options.labels(self._outcome)[0]
            return cell.is_small and cell.group.label != no_event
        return cell.is_small

    def _coefficients_of(self, column: str, cells: list[HiddenCell]) -> list[str]:
        """Return the coefficients that describe the values of some cells. All are relative to the reference value."""
        if not cells:
            return []

        names = self._options.coefficients([column])
        if column in self._options.categories:
            labels = _labels(cells, column, self._options)
            reference = self._options.labels(column)[0]
            if reference not in labels:
                names = labels

        interactions = [term for term in self._analysis.terms if term not in self._options]
        own_interactions = [term for term in interactions if column in self._options.factors(term)]
        return names + self._options.coefficients(own_interactions)


def _of_values(cells: Iterable[HiddenCell]) -> list[HiddenCell]:
    """Return the cells that count no missing values, which a model leaves out."""
    return [cell for cell in cells if MISSING not in {cell.value.label, cell.group and cell.group.label}]


def _labels(cells: list[HiddenCell], column: str, options: Options) -> list[str]:
    """Return the values of a category that cells count; all values if a cell groups the rows in another way."""
    labels = options.labels(column)
    counted = {cell.value.label for cell in cells}
    if not counted.issubset(labels):
        return labels
    return [label for label in labels if label in counted]


def _imprecise(names: list[str], rows: list[_Row]) -> Iterator[str]:
    for row in rows:
        if row["term"] in names and row["std_error"] and row["std_error"] ** 2 > _MIN_VARIANCE:
            yield row["term"]


def _without_fit(table: ResultTable, tested: set[str], *, is_rounded: bool) -> ResultTable:
    """Remove the figures of the whole fit, and the tests of withheld estimates."""
    tests = []
    for test in table.tests:
        if test.term in tested:
            continue
        decimals = decimals_for(test.statistic, _ERROR_DIGITS)
        statistic = round_to(test.statistic, decimals) if is_rounded else test.statistic
        tests.append(replace(test, statistic=statistic))

    details = {key: value for key, value in table.details.items() if key not in _FIT_DETAILS}
    has_fit = bool(table.covariance) or len(details) < len(table.details)
    table = replace(table, details=details, covariance=[], tests=tests)
    if not has_fit:
        return table
    return with_note(table, "The covariances and the measures of fit would give a hidden count, and are withheld.")
