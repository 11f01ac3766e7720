"""The generator of the built-in analysis."""

import dataclasses
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.share_comparison import ADVICE
from appliance.analysis.interface import AnalysisError, Rows, SiteRows, Sums, together, with_error
from appliance.analysis.result import Layout, ResultTable
from appliance.analysis.statistics import version_1
from appliance.analysis.statistics.cohorts import Cohorts, choose_cohorts
from appliance.analysis.statistics.columns import Columns, read_columns
from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.differencing import Plan
from appliance.analysis.statistics.earlier_studies import EarlierStudies
from appliance.analysis.statistics.methods import (
    Count,
    Cox,
    Logistic,
    Method,
    Poisson,
    Summary,
    Survival,
    outcome_column,
    table_names,
)
from appliance.analysis.statistics.model_tests import overdispersion_warnings
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.plans import finish_table, title_of
from appliance.analysis.statistics.shares import missing_findings
from appliance.analysis.statistics.site_differences import CAUTION, Coverage, compare_sites, count_sites
from appliance.analysis.statistics.suppression import HIDDEN, is_few, show_count
from appliance.analysis.versions import EARLIER_STUDIES_VERSION, VERSION
from appliance.common.small_counts import MIN_ROWS
from appliance.protocol.expectations import describe_expectations


@dataclass(frozen=True, slots=True)
class _Sizes:
    """The sizes of one analysis, as totals over all sites.

    Attributes:
        selected: the number of rows that meet the analysis's conditions.
        rows: the number of selected rows that the analysis uses.
        sites: the number of sites that have used rows.
        outcome_counts: the count of each value, for each used column that is a binary outcome in the study.
    """

    selected: int
    rows: int
    sites: int
    outcome_counts: dict[str, list[int]]

    @property
    def left_out(self) -> int:
        return self.selected - self.rows


def statistics(rows: Rows, options: dict[str, Any], version: int = VERSION) -> Sums[dict[str, ResultTable]]:
    """Compute the tables of each entry of ``analyses``. Raises OperatorError for an invalid value in ``rows``."""
    parsed = parse_options(options, version)
    columns = read_columns(cast(SiteRows, rows), parsed)
    if version == 1:
        return (yield from version_1.statistics(columns))

    analyses_by_table = {}
    for analysis in parsed.analyses:
        for name in table_names(analysis):
            analyses_by_table[name] = analysis

    try:
        if version >= EARLIER_STUDIES_VERSION:
            tables = yield from _compare_and_compute(cast(SiteRows, rows), columns, parsed)
        else:
            tables = yield from _compute_tables(cast(SiteRows, rows), columns, parsed, earlier=None)
    except AnalysisError as error:
        first_table = next(iter(analyses_by_table))
        tables = dict.fromkeys(analyses_by_table, _not_computed(first_table))
        tables[first_table] = ResultTable(error=str(error))

    return {name: finish_table(tables[name], analysis) for name, analysis in analyses_by_table.items()}


def _not_computed(failed: str) -> ResultTable:
    return ResultTable(error=f"not computed; see {failed}")


def _compare_and_compute(rows: SiteRows, columns: Columns, options: Options) -> Sums[dict[str, ResultTable]]:
    """Compute the tables that are not too near those of earlier studies."""
    earlier = EarlierStudies(rows.history, columns, options)
    opening: dict[str, Sums[Any]] = {
        "version": _mark_version(options.version),
        "salt": _agree_on_salt(rows),
        "cohort": earlier.check_cohort(),
    }
    opened = yield from together(opening)

    entries = yield from earlier.check_selections(rows.site)
    tables: dict[str, ResultTable] = {}
    if entries:
        columns = dataclasses.replace(columns, options=replace(columns.options, analyses=entries))
        tables = yield from _compute_tables(rows, columns, replace(options, analyses=entries), earlier)

    for analysis in entries:
        for name in tables.keys() & table_names(analysis):
            if not tables[name].error:
                table = _with_withheld_groups(tables[name], analysis, earlier.withheld.get(name, {}))
                tables[name] = _with_salt(table, analysis, opened["salt"])
    return tables | {name: ResultTable(error=error) for name, error in earlier.errors.items()}


def _with_withheld_groups(table: ResultTable, analysis: Method, reasons: Mapping[str, str]) -> ResultTable:
    """Name the withheld groups of a summary, or of curves that have lost their ``by``. Other tables name their own."""
    is_ungrouped = isinstance(analysis, Survival) and analysis.by is None
    if not isinstance(analysis, Summary) and not is_ungrouped:
        return table

    warnings = [f"No figures for {label}: {reason}." for label, reason in reasons.items()]
    return replace(table, title=title_of(analysis), warnings=table.warnings + warnings)


def _with_salt(table: ResultTable, analysis: Method, salt: str) -> ResultTable:
    if not salt or isinstance(analysis, Count):  # a count's table is committed as it is shown
        return table
    return replace(table, details=table.details | {"salt": salt})


def _compute_tables(
    rows: SiteRows, columns: Columns, options: Options, earlier: EarlierStudies | None
) -> Sums[dict[str, ResultTable]]:
    planning: dict[str, Sums[Any]] = {
        "coverage": count_sites(rows, columns, options),
        "cohorts": choose_cohorts(columns, rows.site, earlier),
    }
    if 2 < options.version < EARLIER_STUDIES_VERSION:
        planning["version"] = _mark_version(options.version)
    planned = yield from together(planning)
    coverage: Coverage = planned["coverage"]
    cohorts: Cohorts = planned["cohorts"]

    computing: dict[str, Sums[Any]] = {
        "tables": _run_plans(cohorts.plans, options),
        "differing": compare_sites(rows, cohorts.compared),
        "sizes": _count_rows(columns, cohorts),
    }
    computed = yield from together(computing)
    tables: dict[str, ResultTable] = computed["tables"]
    for finding in _share_findings(columns, cohorts, computed["sizes"]):
        rows.warn(f"{finding}; {ADVICE}. {CAUTION}")

    for analysis in options.analyses:
        warnings = list(_warnings(analysis, options, coverage, computed["differing"]))
        for column, row_set in cohorts.compared.items():
            if row_set.is_withheld and row_set.scope == analysis.name:
                warnings.append(f"{column} was not compared between the sites, to protect a few rows.")

        if (
            isinstance(analysis, Poisson) and analysis.name in tables
        ):  # overdispersion affects the fits of subgroups and sites too
            warnings += overdispersion_warnings(analysis, tables[analysis.name])

        for name in table_names(analysis):
            if name not in tables or tables[name].error:
                continue
            table = _annotate(tables[name], analysis, options, cohorts, coverage)
            table = replace(table, warnings=warnings + table.warnings)
            tables[name] = _with_sizes(table, analysis, computed["sizes"])
    return tables


def _mark_version(version: int) -> Sums[None]:
    """Record the version in the shape of an empty array, so that the first sum tells an auditor which to recompute."""
    yield [np.zeros((0, version), np.int64)]


def _agree_on_salt(rows: SiteRows) -> Sums[str]:
    """Return a text that only the members know; empty in a simulation.

    The digests of the totals and of the result are published. Without a salt, a reader could test guesses of a hidden
    count against them.
    """
    (total,) = yield [np.frombuffer(rows.history.salt, np.uint8)]
    return total.astype(np.uint8).tobytes().hex() if total.any() else ""


def _share_findings(columns: Columns, cohorts: Cohorts, sizes: Mapping[str, _Sizes]) -> list[str]:
    """Return how this site differs in its shares of values, and of the incomplete rows that each table leaves out."""
    findings: list[str] = []
    for analysis in columns.options.analyses:
        plan = cohorts.plans.get(analysis.name)
        if isinstance(plan, Plan):
            findings += plan.findings

        required = sorted(cohorts.required[analysis.name])
        selected = columns.only(required).subset(columns.matches(analysis.where))
        totals = sizes[analysis.name]
        findings += missing_findings(selected, required, totals.selected, totals.rows)
    return list(dict.fromkeys(findings))


def _run_plans(plans: Mapping[str, Plan | str], options: Options) -> Sums[dict[str, ResultTable]]:
    """Compute the planned tables. If any table has an error instead of a plan, compute only the tables of counts."""
    rejected = [name for name, plan in plans.items() if isinstance(plan, str)]
    count_tables = [analysis.name for analysis in options.analyses if isinstance(analysis, Count)]

    tables = {}
    computations = {}
    for name, plan in plans.items():
        if isinstance(plan, str):
            tables[name] = ResultTable(error=plan)
        elif rejected and name not in count_tables:
            # A corrected study may use slightly different rows. Subtracting its sums from this study's sums would
            # disclose these rows, so this study sums no values.
            tables[name] = _not_computed(rejected[0])
        else:
            computations[name] = with_error(plan.compute())

    results = yield from together(computations)
    for name, result in results.items():
        if isinstance(result, str):
            tables[name] = ResultTable(error=result)
        else:
            tables[name] = result
    return tables


def _count_rows(columns: Columns, cohorts: Cohorts) -> Sums[dict[str, _Sizes]]:
    """Return the sizes of each analysis, by its name. All of them take one sum together."""
    parts = {}
    for analysis in columns.options.analyses:
        parts[analysis.name] = _count_sizes(analysis, columns, used_rows=cohorts.rows[analysis.name])
    return together(parts)


def _count_sizes(analysis: Method, columns: Columns, used_rows: Columns) -> Sums[_Sizes]:
    options = columns.options
    binary_outcomes = {outcome_column(model) for model in options.analyses if isinstance(model, Cox | Logistic)}
    used_columns = set(options.used_columns(analysis))
    outcomes = sorted(binary_outcomes & used_columns)

    local_selected = columns.matches(analysis.where).sum()
    has_rows = len(used_rows) > 0
    local_sizes = np.array([local_selected, len(used_rows), has_rows])
    local_counts = [used_rows.count(outcome)[:-1] for outcome in outcomes]  # without the missing values
    total_sizes, *total_counts = yield [local_sizes, *local_counts]

    selected, rows, sites = total_sizes.tolist()
    outcome_counts = {outcome: counts.tolist() for outcome, counts in zip(outcomes, total_counts, strict=True)}
    return _Sizes(selected=selected, rows=rows, sites=sites, outcome_counts=outcome_counts)


def _with_sizes(table: ResultTable, analysis: Method, sizes: Mapping[str, _Sizes]) -> ResultTable:
    """Add the numbers of sites and rows. Hide a number if its difference from another table's would reveal few rows."""
    own = sizes[analysis.name]
    if isinstance(table.rows, int):  # a table that can withhold groups counts only the rows behind its estimates
        return replace(table, sites=own.sites if table.sites is None else table.sites)

    details = dict(table.details)
    if "events" in details and _outcome_differs_by_few(analysis, sizes):
        details["events"] = HIDDEN

    left_out = show_count(own.left_out) if own.left_out > 0 else 0
    any_leaves_out_few = any(is_few(other.left_out) for other in sizes.values())
    if own.left_out >= MIN_ROWS and any_leaves_out_few:
        left_out = HIDDEN
    return replace(table, rows=show_count(own.rows), rows_left_out=left_out, sites=own.sites, details=details)


def _outcome_differs_by_few(analysis: Method, sizes: Mapping[str, _Sizes]) -> bool:
    """Return whether a model's count of an outcome value differs by a few rows from another analysis's count."""
    outcome = outcome_column(analysis)
    own_counts = sizes[analysis.name].outcome_counts[outcome]
    for other in sizes.values():
        other_counts = other.outcome_counts.get(outcome, ())
        for own_count, other_count in zip(own_counts, other_counts, strict=False):
            if is_few(abs(own_count - other_count)):
                return True
    return False


def _warnings(analysis: Method, options: Options, coverage: Coverage, differing: Mapping[str, int]) -> Iterator[str]:
    """Yield how the sites differ in the columns that an analysis uses or filters by, and in their sources."""
    columns = []
    for name in [*options.used_columns(analysis), *options.where, *analysis.where]:
        columns += [*options.sources(name), name]

    for column in dict.fromkeys(columns):
        if column not in options.derived:
            yield from coverage.warnings(column)
        if count := differing.get(column):
            yield (
                f"{column} stands apart at {count} of {coverage.sites} sites, perhaps by its unit or a code for "
                f"missing values. Only such a site's log has the means. {CAUTION}"
            )


def _annotate(
    table: ResultTable, analysis: Method, options: Options, cohorts: Cohorts, coverage: Coverage
) -> ResultTable:
    """Say which rows and derived columns the table has, and how to show it."""
    notes = [str(table.details.get("note", ""))]
    conditions = [describe_conditions(where) for where in (options.where, analysis.where) if where]
    if conditions:
        notes.append(f"Rows: {', and '.join(conditions)}.")
    if options.per_person:
        notes.append(f"Each site keeps {options.per_person.describe()}.")
    if analysis.require:
        notes.append(f"Rows that lack any of {', '.join(analysis.require)} are left out.")

    added_columns = sorted(cohorts.required[analysis.name] - options.required_columns(analysis))
    if added_columns:
        notes.append(
            f"Rows that lack any of {', '.join(added_columns)} are left out, so that no two totals differ by fewer "
            f"than {MIN_ROWS} rows."
        )

    used = [*options.used_columns(analysis), *options.where, *analysis.where]
    notes += [f"{name} is {derived.describe()}." for name, derived in options.derived.items() if name in used]
    sources = {source for name in used for source in options.sources(name)}
    if expected := {name: options.expect[name] for name in sources & options.expect.keys()}:
        notes.append(f"Valid values: {describe_expectations(expected)}.")

    details = dict(table.details)
    if note := " ".join(notes).strip():
        details["note"] = note

    times = analysis.times if isinstance(analysis, Survival) else []
    dates = [name for name in options.used_columns(analysis) if coverage.with_dates.get(name)]
    layout = Layout(title=analysis.title, labels=options.captions_of(analysis), times=sorted(times), dates=dates)
    return replace(table, details=details, layout=layout)
