"""Separate fits of a regression in each subgroup or at each site, with Cochran's test of their heterogeneity."""

import hashlib
import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.analysis.interface import AnalysisError, Sums, together, with_error
from appliance.analysis.result import Cell, ResultTable, TermTest
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan
from appliance.analysis.statistics.methods import (
    Cox,
    Glm,
    Linear,
    Regression,
    columns_by_key,
    is_validated,
    outcome_column,
)
from appliance.analysis.statistics.model_counts import ModelCounts, count_model_rows, find_count_error
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.regression import FitError, RegressionPlan, describe_model, plan_regression
from appliance.analysis.statistics.withholding import (
    TOO_FEW_FOR_MODEL,
    TOO_FEW_ROWS,
    GroupedPlan,
    Groups,
    repetition_warning,
)
from appliance.analysis.versions import WITHHOLDING_VERSION
from appliance.common.small_counts import MIN_ROWS

HETEROGENEITY = "heterogeneity"
_SLOTS = 2**12
_ATTEMPTS = 20
SITE_NAME_BYTES = 128


def needs_site_names(options: Options) -> bool:
    return any(isinstance(analysis, Regression) and analysis.site_estimates for analysis in options.analyses)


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


@dataclass(frozen=True, slots=True)
class _Counted:
    """The counts of a regression's groups.

    Attributes:
        sizes: the number of rows in each group.
        plans: the plan of each group that has enough rows.
        errors: for each other group, why it has too few.
        overall: the counts of all rows; None in a version that withholds no further group.
    """

    sizes: dict[str, int]
    plans: dict[str, RegressionPlan]
    errors: dict[str, str]
    overall: ModelCounts | None


def plan_subgroups(analysis: Glm | Cox, columns: Columns, withheld: Collection[str]) -> Sums[Plan]:
    """Plan a fit for each level of ``by`` that is not withheld. Version 2 raises AnalysisError for a small subgroup."""
    by = analysis.by or ""
    labels = columns.options.labels(by)
    rows_by_group = {label: columns.subset(columns[by] == code) for code, label in enumerate(labels)}
    counted = yield from _count_each(analysis, columns, rows_by_group, withheld, present=(by,))

    if counted.overall is None and counted.errors:
        label, error = next(iter(counted.errors.items()))
        raise AnalysisError(f"in {label}, {error}")
    return _combine(analysis, columns, rows_by_group, counted, by=by)


def plan_sites(
    analysis: Glm | Cox, columns: Columns, sites: list[str], own_site: str, withheld: Collection[str]
) -> Sums[Plan]:
    """Plan a fit for each site that has enough rows. Version 2 raises AnalysisError if no site has."""
    no_rows = columns.subset(np.zeros(len(columns), bool))
    rows_by_site = {}
    for site in sites:
        rows_by_site[site] = columns if site == own_site else no_rows
    counted = yield from _count_each(analysis, columns, rows_by_site, withheld, present=())

    if counted.overall is None and not counted.plans:
        first_site = sites[0]
        raise AnalysisError(f"no site has enough rows for its own fit. At {first_site}, {counted.errors[first_site]}")
    return _combine(analysis, columns, rows_by_site, counted, by=None)


def _count_each(
    analysis: Glm | Cox,
    columns: Columns,
    rows_by_group: Mapping[str, Columns],
    withheld: Collection[str],
    present: tuple[str, ...],
) -> Sums[_Counted]:
    """Count the rows of each group, and plan its fit. A small or withheld group is not counted in more detail."""
    if isinstance(analysis, Cox):
        analysis = replace(analysis, ph_test=False)
    if is_validated(analysis):
        analysis = replace(analysis, validate=False)

    counting: dict[str, Sums[Any]] = {"sizes": _count_sizes(rows_by_group)}
    if columns.options.version >= WITHHOLDING_VERSION:
        counting["overall"] = count_model_rows(analysis, columns)
    totals = yield from together(counting)
    sizes: dict[str, int] = totals["sizes"]

    parts = {}
    for label, rows in rows_by_group.items():
        if sizes[label] >= MIN_ROWS and label not in withheld:
            planning = plan_regression(analysis, rows, scope=f"{analysis.name} for {label}", present=present)
            parts[label] = with_error(planning)
    planned = yield from together(parts)

    plans = {}
    errors = {}
    for label in rows_by_group:
        plan = planned.get(label, f"there are fewer than {MIN_ROWS} complete rows")
        if isinstance(plan, str):
            errors[label] = plan
        else:
            plans[label] = plan
    return _Counted(sizes=sizes, plans=plans, errors=errors, overall=totals.get("overall"))


def _count_sizes(rows_by_group: Mapping[str, Columns]) -> Sums[dict[str, int]]:
    local_sizes = [len(rows) for rows in rows_by_group.values()]
    (total_sizes,) = yield [np.array(local_sizes)]
    return dict(zip(rows_by_group, total_sizes.tolist(), strict=True))


def _combine(
    analysis: Glm | Cox, columns: Columns, rows_by_group: Mapping[str, Columns], counted: _Counted, by: str | None
) -> Plan:
    """Return the plan of one table with the fits of the subgroups of ``by``, or for None, of the sites."""
    options = columns.options
    if counted.overall is None:
        sets = [row_set for plan in counted.plans.values() for row_set in plan.sets]
        reasons = dict.fromkeys(counted.errors, TOO_FEW_ROWS)
        return Plan(sets=sets, compute=partial(_fit_each, analysis, options, counted, reasons, by))

    groups = _choose_groups(analysis, options, counted, counted.overall, by)
    compute = partial(_fit_each, analysis, options, counted, groups.reasons, by)
    return GroupedPlan(
        sets=groups.summed_sets, compute=compute, groups=groups, by=by, rows=columns, rows_by_group=rows_by_group
    )


def _choose_groups(
    analysis: Glm | Cox, options: Options, counted: _Counted, overall: ModelCounts, by: str | None
) -> Groups:
    def is_remainder_safe(shown: list[str]) -> bool:
        remainder = overall
        for label in shown:
            remainder = remainder.without(counted.plans[label].counts)
        return not find_count_error(analysis, options, remainder)

    sets = {label: plan.sets for label, plan in counted.plans.items()}
    if by is None:
        # Every table says how many sites have rows. An empty subgroup, however, must look like a small one.
        sizes = {site: size for site, size in counted.sizes.items() if size > 0}
        return Groups(sizes, sets, is_remainder_safe, reason=TOO_FEW_FOR_MODEL)

    ungrouped_rows = overall.rows - sum(counted.sizes.values())
    return Groups(counted.sizes, sets, is_remainder_safe, reason=TOO_FEW_FOR_MODEL, ungrouped_rows=ungrouped_rows)


def _try_fit(plan: Plan) -> Sums[ResultTable | AnalysisError]:
    try:
        return (yield from plan.compute())
    except AnalysisError as error:
        return error


def _fit_each(
    analysis: Regression, options: Options, counted: _Counted, withheld: Mapping[str, str], by: str | None
) -> Sums[ResultTable]:
    """Fit each group that is not withheld, and return one table. Raises AnalysisError if all these fits fail."""
    parts = {label: _try_fit(plan) for label, plan in counted.plans.items() if label not in withheld}
    results = yield from together(parts)
    fits = {label: result for label, result in results.items() if isinstance(result, ResultTable)}
    errors = {label: result for label, result in results.items() if isinstance(result, AnalysisError)}
    if errors and not fits:
        raise next(iter(errors.values()))

    sizes = counted.sizes
    names = options.coefficients(analysis.terms)
    listed = list(sizes) if options.version >= WITHHOLDING_VERSION else list(fits)
    rows = _estimate_rows(analysis, names, listed, fits, sizes)
    table_columns = {}
    for key in rows[0]:
        table_columns[key] = [row[key] for row in rows]

    warnings = []
    for label in sizes:
        if label not in fits:
            reason = withheld.get(label, TOO_FEW_FOR_MODEL)  # a site without rows is not listed as withheld
            if error := errors.get(label):
                reason = error.kind if isinstance(error, FitError) else str(error)
            warnings.append(f"No estimate for {label}: {reason}.")
    if by and withheld:
        warnings.append(repetition_warning(by))

    named = columns_by_key(analysis)
    details: dict[str, Cell] = {key: named[key] for key in ("outcome", "event", "exposure") if key in named}
    first_term = analysis.terms[0]
    # The displayed table has only the first term's coefficients. The other terms adjust that term.
    details["shown_terms"] = len(options.coefficients([first_term]))
    details["note"] = describe_model(analysis, options)

    scope = f"in each subgroup of {by}" if by else "at each site"
    return ResultTable(
        columns=table_columns,
        title=f"{analysis.method}: {outcome_column(analysis)}, {scope}",
        rows=sum(sizes[label] for label in fits),
        sites=None if by else len(fits),
        details=details,
        tests=list(_heterogeneity(names, rows)),
        warnings=warnings,
    )


def _estimate_rows(
    analysis: Regression, names: list[str], labels: list[str], fits: Mapping[str, ResultTable], sizes: Mapping[str, int]
) -> list[dict[str, Cell]]:
    """Return a row for each coefficient in ``names`` and each group in ``labels``. Without a fit, it has no numbers."""
    rows = []
    for position, name in enumerate(names):
        index = position - len(names)  # from the end, because an intercept may come first
        for label in labels:
            row: dict[str, Cell] = {"term": name, "group": label, "rows": None, "estimate": None, "std_error": None}
            fit = fits.get(label)
            if fit is not None:
                row["rows"] = sizes[label]
                row["estimate"] = fit.columns["estimate"][index]
                row["std_error"] = fit.columns["std_error"][index]
            if isinstance(analysis, Linear):
                row["residual_df"] = None if fit is None else fit.details["residual_df"]
            rows.append(row)
    return rows


def _heterogeneity(names: list[str], rows: list[dict[str, Any]]) -> Iterator[TermTest]:
    """Yield Cochran's Q test for each coefficient that has several estimates, all with a positive variance."""
    for name in names:
        term_rows = [row for row in rows if row["term"] == name and row["estimate"] is not None]
        pairs = [(row["estimate"], row["std_error"] * row["std_error"]) for row in term_rows]
        has_variances = all(variance > 0 for _, variance in pairs)
        if len(pairs) < 2 or not has_variances:
            continue

        weighted_sum = math.fsum(estimate / variance for estimate, variance in pairs)
        total_weight = math.fsum(1 / variance for _, variance in pairs)
        mean = weighted_sum / total_weight
        statistic = math.fsum((estimate - mean) * (estimate - mean) / variance for estimate, variance in pairs)
        yield TermTest(kind=HETEROGENEITY, term=name, statistic=statistic, df=len(pairs) - 1)
