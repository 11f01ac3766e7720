"""Separate fits of a regression in each subgroup or at each site, with Cochran's test of their heterogeneity."""

import hashlib
import math
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums, together, with_error
from appliance.analysis.result import Cell, ResultTable, TermTest
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan, RowSet
from appliance.analysis.statistics.methods import Cox, Regression, columns_by_key, outcome_column
from appliance.analysis.statistics.options import MIN_ROWS
from appliance.analysis.statistics.regression import describe_model, plan_regression

HETEROGENEITY = "heterogeneity"
_AT_EACH_SITE = "at each site"
_SLOTS = 2**12
_ATTEMPTS = 20
SITE_NAME_BYTES = 128


def list_sites(own_site: str) -> Sums[list[str]]:
    """Return the sorted names of all sites. Raises AnalysisError if two sites have the same name.

    Each site picks a slot by the hash of its name. Once no two sites share a slot, each adds its name in its slot.
    """
    name = own_site.encode()
    padded_name = name[:SITE_NAME_BYTES].ljust(SITE_NAME_BYTES, b"\0")
    name_bytes = np.frombuffer(padded_name, np.uint8)

    for attempt in range(_ATTEMPTS):
        digest = hashlib.sha256(bytes([attempt]) + name).digest()
        slot = int.from_bytes(digest) % _SLOTS
        (sites_by_slot,) = yield [np.arange(_SLOTS) == slot]

        if sites_by_slot.max() == 1:
            taken_slots = np.flatnonzero(sites_by_slot)
            own_rows = np.zeros((len(taken_slots), SITE_NAME_BYTES), np.uint8)
            own_rows[taken_slots == slot] = name_bytes
            (all_rows,) = yield [own_rows]
            return sorted(_decode_name(row) for row in all_rows)

    raise AnalysisError("site_estimates needs sites with different names")


def _decode_name(row: NDArray[np.int64]) -> str:
    padded_name = row.astype(np.uint8).tobytes()
    return padded_name.rstrip(b"\0").decode(errors="replace")


def plan_subgroups(analysis: Regression, columns: Columns) -> Sums[Plan]:
    """Plan a fit for each level of the category ``by``. Raises AnalysisError if a subgroup has too few rows."""
    by = analysis.by or ""
    labels = columns.options.labels(by)
    groups = {label: columns.subset(columns[by] == code) for code, label in enumerate(labels)}

    plans, sizes = yield from _plan_each(analysis, groups, present=(by,))
    for label, plan in plans.items():
        if isinstance(plan, str):
            raise AnalysisError(f"in {label}, {plan}")
    return _combine(analysis, columns, plans, sizes, scope=f"in each subgroup of {by}")


def plan_sites(analysis: Regression, columns: Columns, sites: list[str], own_site: str) -> Sums[Plan]:
    """Plan a fit for each site that has enough rows. Raises AnalysisError if no site has enough rows."""
    no_rows = columns.subset(np.zeros(len(columns), bool))
    groups = {}
    for site in sites:
        groups[site] = columns if site == own_site else no_rows

    plans, sizes = yield from _plan_each(analysis, groups, present=())
    if all(isinstance(plan, str) for plan in plans.values()):
        first_site = sites[0]
        raise AnalysisError(f"no site has enough rows for its own fit. At {first_site}, {plans[first_site]}")
    return _combine(analysis, columns, plans, sizes, scope=_AT_EACH_SITE)


def _plan_each(
    analysis: Regression, groups: Mapping[str, Columns], present: tuple[str, ...]
) -> Sums[tuple[dict[str, Plan | str], dict[str, int]]]:
    """Return each group's plan or error, and each group's size. A small group is not counted in more detail."""
    if isinstance(analysis, Cox):
        analysis = replace(analysis, ph_test=False)

    local_sizes = [len(rows) for rows in groups.values()]
    (total_sizes,) = yield [np.array(local_sizes)]
    sizes = dict(zip(groups, total_sizes.tolist(), strict=True))

    parts = {}
    for label, rows in groups.items():
        if sizes[label] >= MIN_ROWS:
            planning = plan_regression(analysis, rows, scope=f"{analysis.name} for {label}", present=present)
            parts[label] = with_error(planning)
    planned = yield from together(parts)

    too_few = f"there are fewer than {MIN_ROWS} complete rows"
    plans = {label: planned.get(label, too_few) for label in groups}
    return plans, sizes


def _combine(
    analysis: Regression, columns: Columns, plans: Mapping[str, Plan | str], sizes: Mapping[str, int], scope: str
) -> Plan:
    """Return the plan of one table with the fits of all groups that have a plan."""
    valid_plans = {label: plan for label, plan in plans.items() if isinstance(plan, Plan)}
    sets: list[RowSet] = []
    for plan in valid_plans.values():
        sets += plan.sets
    return Plan(sets=sets, compute=partial(_fit_each, analysis, columns, valid_plans, sizes, scope))


def _fit_each(
    analysis: Regression, columns: Columns, plans: Mapping[str, Plan], sizes: Mapping[str, int], scope: str
) -> Sums[ResultTable]:
    """Fit each group, and return one table of all estimates. Raises AnalysisError if every fit fails."""
    parts = {label: with_error(plan.compute()) for label, plan in plans.items()}
    results = yield from together(parts)
    fits = {label: result for label, result in results.items() if isinstance(result, ResultTable)}
    errors = {label: result for label, result in results.items() if isinstance(result, str)}
    if not fits:
        first_error = next(iter(errors.values()))
        raise AnalysisError(first_error)

    options = columns.options
    names = options.coefficients(analysis.terms)
    rows = _estimate_rows(names, fits, sizes)
    table_columns = {}
    for key in rows[0]:
        table_columns[key] = [row[key] for row in rows]

    warnings = []
    for label in sizes:
        if label not in fits:
            error = errors.get(label, "too few rows")
            reason, _, _ = error.partition(":")
            warnings.append(f"No estimate for {label}: {reason}.")

    named = columns_by_key(analysis)
    details: dict[str, Cell] = {key: named[key] for key in ("outcome", "event", "exposure") if key in named}
    first_term = analysis.terms[0]
    # The displayed table has only the first term's coefficients. The other terms adjust that term.
    details["shown_terms"] = len(options.coefficients([first_term]))
    details["note"] = describe_model(analysis, options)

    return ResultTable(
        columns=table_columns,
        title=f"{analysis.method}: {outcome_column(analysis)}, {scope}",
        rows=sum(sizes[label] for label in fits),
        sites=len(fits) if scope == _AT_EACH_SITE else None,
        details=details,
        tests=list(_heterogeneity(names, rows)),
        warnings=warnings,
    )


def _estimate_rows(
    names: list[str], fits: Mapping[str, ResultTable], sizes: Mapping[str, int]
) -> list[dict[str, Cell]]:
    """Return a row for each coefficient in ``names`` and each group's fit."""
    rows = []
    for position, name in enumerate(names):
        index = position - len(names)  # from the end, because an intercept may come first
        for label, fit in fits.items():
            row: dict[str, Cell] = {
                "term": name,
                "group": label,
                "rows": sizes[label],
                "estimate": fit.columns["estimate"][index],
                "std_error": fit.columns["std_error"][index],
            }
            if "residual_df" in fit.details:
                row["residual_df"] = fit.details["residual_df"]
            rows.append(row)
    return rows


def _heterogeneity(names: list[str], rows: list[dict[str, Any]]) -> Iterator[TermTest]:
    """Yield Cochran's Q test for each coefficient that has several estimates, all with a positive variance."""
    for name in names:
        term_rows = [row for row in rows if row["term"] == name]
        pairs = [(row["estimate"], row["std_error"] * row["std_error"]) for row in term_rows]
        has_variances = all(variance > 0 for _, variance in pairs)
        if len(pairs) < 2 or not has_variances:
            continue

        weighted_sum = math.fsum(estimate / variance for estimate, variance in pairs)
        total_weight = math.fsum(1 / variance for _, variance in pairs)
        mean = weighted_sum / total_weight
        statistic = math.fsum((estimate - mean) * (estimate - mean) / variance for estimate, variance in pairs)
        yield TermTest(kind=HETEROGENEITY, term=name, statistic=statistic, df=len(pairs) - 1)
