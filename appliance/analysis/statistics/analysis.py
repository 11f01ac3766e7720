"""The generator of the built-in analysis."""

from collections.abc import Iterator, Mapping
from typing import Any, cast

import numpy as np
from msgspec.structs import replace

from appliance.analysis.interface import AnalysisError, Rows, SiteRows, Sums, together, with_error
from appliance.analysis.result import Layout, ResultTable
from appliance.analysis.statistics import version_1
from appliance.analysis.statistics.cohorts import Cohorts, choose_cohorts
from appliance.analysis.statistics.columns import Columns, read_columns
from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.differencing import Plan
from appliance.analysis.statistics.methods import Count, Cox, Logistic, Method, table_names
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.plans import finish_table
from appliance.analysis.statistics.site_differences import CAUTION, Coverage, compare_sites, count_sites
from appliance.analysis.statistics.suppression import HIDDEN, is_few, show_count
from appliance.analysis.versions import VERSION


def statistics(rows: Rows, options: dict[str, Any], version: int = VERSION) -> Sums[dict[str, ResultTable]]:
    """Compute the tables of each entry of ``analyses``. Raises OperatorError for an invalid value in ``rows``."""
    parsed = parse_options(options, version)
    columns = read_columns(rows, parsed)
    if version == 1:
        return (yield from version_1.statistics(columns))
    try:
        tables = yield from _compute_tables(cast(SiteRows, rows), columns, parsed)
    except AnalysisError as error:
        names = [name for each in parsed.analyses for name in table_names(each)]
        tables = dict.fromkeys(names, _not_computed(names[0])) | {names[0]: ResultTable(error=str(error))}
    return {name: finish_table(tables[name], each) for each in parsed.analyses for name in table_names(each)}


def _not_computed(failed: str) -> ResultTable:
    return ResultTable(error=f"not computed; see {failed}")


def _compute_tables(rows: SiteRows, columns: Columns, options: Options) -> Sums[dict[str, ResultTable]]:
    parts: dict[str, Sums[Any]] = {
        "coverage": count_sites(rows, columns, options),
        "cohorts": choose_cohorts(columns, rows.site),
    }
    coverage, cohorts = (yield from together(parts)).values()
    # A study that is corrected and repeated may have other rows, so a failure must leave no sum of values behind.
    errors = {name: ResultTable(error=plan) for name, plan in cohorts.plans.items() if isinstance(plan, str)}
    counts = [each.name for each in options.analyses if isinstance(each, Count)]
    plans = {name: plan for name, plan in cohorts.plans.items() if isinstance(plan, Plan)}
    plans = {name: plan for name, plan in plans.items() if name in counts or not errors}
    parts = {
        "tables": together({name: with_error(plan.compute()) for name, plan in plans.items()}),
        "differing": compare_sites(rows, cohorts.compared),
        "sizes": _count_rows(columns, cohorts),
    }
    results = yield from together(parts)
    tables = {name: _not_computed(next(iter(errors))) for name in cohorts.plans if errors} | errors
    tables |= {name: ResultTable(error=x) if isinstance(x, str) else x for name, x in results["tables"].items()}
    for analysis in options.analyses:
        warnings = [*_warnings(analysis, options, coverage, results["differing"])]
        skipped = [name for name, each in cohorts.compared.items() if each.is_withheld and each.scope == analysis.name]
        warnings += [f"{name} was not compared between the sites, to protect a few rows." for name in skipped]
        for name in (name for name in table_names(analysis) if not tables[name].error):
            table = _annotate(tables[name], analysis, options, cohorts, coverage)
            tables[name] = _with_sizes(replace(table, warnings=warnings + table.warnings), analysis, results["sizes"])
    return tables


def _outcome(analysis: Method) -> str:
    return analysis.event if isinstance(analysis, Cox) else analysis.outcome if isinstance(analysis, Logistic) else ""


def _count_rows(columns: Columns, cohorts: Cohorts) -> Sums[dict[str, dict[str, list[int]]]]:
    """Return for each analysis: under "", its selected rows, its rows and its sites; else the counts of an outcome."""
    options, arrays = columns.options, {}
    for each in options.analyses:
        own = cohorts.rows[each.name]
        arrays[each.name, ""] = np.array([columns.matches(each.where).sum(), len(own), len(own) > 0])
        for outcome in sorted({*map(_outcome, options.analyses)}.intersection(options.used_columns(each))):
            arrays[each.name, outcome] = own.count(outcome)[:-1]
    sizes: dict[str, dict[str, list[int]]] = {}
    for (name, key), total in zip(arrays, (yield [*arrays.values()]), strict=True):
        sizes.setdefault(name, {})[key] = total.tolist()
    return sizes


def _with_sizes(table: ResultTable, analysis: Method, sizes: Mapping[str, Mapping[str, list[int]]]) -> ResultTable:
    """Add the numbers of sites and rows, and hide those that would give a small count with another table's."""
    (selected, rows, sites), details = sizes[analysis.name][""], dict(table.details)
    if "events" in details:
        own, outcome = sizes[analysis.name][_outcome(analysis)], _outcome(analysis)
        if any(is_few(abs(a - b)) for each in sizes.values() for a, b in zip(own, each.get(outcome, ()), strict=False)):
            details["events"] = HIDDEN
    if isinstance(table.rows, int):  # that of the subgroups or sites with an estimate
        return replace(table, sites=table.sites or sites)
    left_out = show_count(selected - rows) if selected > rows else 0
    if selected - rows >= MIN_ROWS and any(is_few(each[""][0] - each[""][1]) for each in sizes.values()):
        left_out = HIDDEN
    return replace(table, rows=show_count(rows), rows_left_out=left_out, sites=sites, details=details)


def _warnings(analysis: Method, options: Options, coverage: Coverage, differing: Mapping[str, int]) -> Iterator[str]:
    used = [*options.used_columns(analysis), *options.where, *analysis.where]
    for column in dict.fromkeys(each for name in used for each in (*options.sources(name), name)):
        yield from () if column in options.derived else coverage.warnings(column)
        if count := differing.get(column):
            yield (
                f"{column} stands apart at {count} of {coverage.sites} sites, perhaps by its unit or a code for "
                f"missing values. Only such a site's log has the means. {CAUTION}"
            )


def _annotate(
    table: ResultTable, analysis: Method, options: Options, cohorts: Cohorts, coverage: Coverage
) -> ResultTable:
    """Say which rows and derived columns the table has, and how to show it."""
    used, notes = [*options.used_columns(analysis), *options.where, *analysis.where], []
    if conditions := ", and ".join(filter(None, map(describe_conditions, (options.where, analysis.where)))):
        notes.append(f"Rows: {conditions}.")
    if analysis.require:
        notes.append(f"Rows that lack any of {', '.join(analysis.require)} are left out.")
    if added := cohorts.required[analysis.name] - options.required_columns(analysis):
        notes.append(
            f"Rows that lack any of {', '.join(sorted(added))} are left out, so that no two totals differ by fewer "
            f"than {MIN_ROWS} rows."
        )
    notes += [f"{name} is {each.describe()}." for name, each in options.derived.items() if name in used]
    note = " ".join([str(table.details.get("note", "")), *notes]).strip()
    dates = [name for name in options.used_columns(analysis) if coverage.with_dates.get(name)]
    layout = Layout(analysis.title, options.captions_of(analysis), sorted(getattr(analysis, "times", ())), dates)
    return replace(table, details=table.details | ({"note": note} if note else {}), layout=layout)
