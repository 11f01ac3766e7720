"""Separate fits of a regression in each subgroup or at each site, with Cochran's test of their heterogeneity."""

import hashlib
import math
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
from msgspec.structs import replace

from appliance.analysis.interface import AnalysisError, Sums, together, with_error
from appliance.analysis.result import Cell, ResultTable, TermTest
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan, RowSet
from appliance.analysis.statistics.methods import Cox, Regression
from appliance.analysis.statistics.options import MIN_ROWS
from appliance.analysis.statistics.regression import describe_model, plan_regression

HETEROGENEITY = "heterogeneity"
_AT_EACH_SITE = "at each site"
_SLOTS, _ATTEMPTS, SITE_NAME_BYTES = 2**12, 20, 128


def list_sites(own: str) -> Sums[list[str]]:
    """Return the sorted names of all sites, which each adds in the slot of its hash. Raises AnalysisError."""
    name = own.encode()[:SITE_NAME_BYTES]
    for attempt in range(_ATTEMPTS):
        slot = int.from_bytes(hashlib.sha256(bytes([attempt]) + own.encode()).digest()) % _SLOTS
        (taken,) = yield [np.arange(_SLOTS) == slot]
        if taken.max() == 1:
            spelled = np.frombuffer(name.ljust(SITE_NAME_BYTES, b"\0"), np.uint8)
            (names,) = yield [np.outer(np.flatnonzero(taken) == slot, spelled)]
            return sorted(each.astype(np.uint8).tobytes().rstrip(b"\0").decode(errors="replace") for each in names)
    raise AnalysisError("site_estimates needs sites with different names")


def plan_subgroups(analysis: Regression, columns: Columns) -> Sums[Plan]:
    """Raises AnalysisError if a subgroup has too few rows."""
    by = analysis.by or ""
    groups = {label: columns.subset(columns[by] == code) for code, label in enumerate(columns.options.labels(by))}
    plans, sizes = yield from _plan_each(analysis, groups, present=(by,))
    for label, plan in plans.items():
        if isinstance(plan, str):
            raise AnalysisError(f"in {label}, {plan}")
    return _combine(analysis, columns, plans, sizes, f"in each subgroup of {by}")


def plan_sites(analysis: Regression, columns: Columns, sites: list[str], own: str) -> Sums[Plan]:
    """A site with too few rows has no estimate. Raises AnalysisError if no site has one."""
    groups = {site: columns.subset(np.full(len(columns), site == own)) for site in sites}
    plans, sizes = yield from _plan_each(analysis, groups, present=())
    if all(isinstance(plan, str) for plan in plans.values()):
        raise AnalysisError(f"no site has enough rows for its own fit. At {sites[0]}, {plans[sites[0]]}")
    return _combine(analysis, columns, plans, sizes, _AT_EACH_SITE)


def _plan_each(
    analysis: Regression, groups: Mapping[str, Columns], present: tuple[str, ...]
) -> Sums[tuple[dict[str, Plan | str], dict[str, int]]]:
    """Return each group's plan or error, and its size. A small group is not counted in more detail."""
    analysis = replace(analysis, ph_test=False) if isinstance(analysis, Cox) else analysis
    (counts,) = yield [np.array([*map(len, groups.values())])]
    sizes = dict(zip(groups, counts.tolist(), strict=True))
    large = {label: rows for label, rows in groups.items() if sizes[label] >= MIN_ROWS}
    plans = yield from together(
        {
            label: with_error(plan_regression(analysis, rows, f"{analysis.name} for {label}", present))
            for label, rows in large.items()
        }
    )
    return {label: plans.get(label, f"there are fewer than {MIN_ROWS} complete rows") for label in groups}, sizes


def _combine(
    analysis: Regression, columns: Columns, plans: Mapping[str, Plan | str], sizes: Mapping[str, int], scope: str
) -> Plan:
    valid = {label: plan for label, plan in plans.items() if isinstance(plan, Plan)}
    sets: list[RowSet] = [each for plan in valid.values() for each in plan.sets]
    return Plan(sets, partial(_fit_each, analysis, columns, valid, sizes, scope))


def _fit_each(
    analysis: Regression, columns: Columns, plans: Mapping[str, Plan], sizes: Mapping[str, int], scope: str
) -> Sums[ResultTable]:
    results = yield from together({label: with_error(plan.compute()) for label, plan in plans.items()})
    fits = {label: fit for label, fit in results.items() if isinstance(fit, ResultTable)}
    if not fits:
        raise AnalysisError(str(next(iter(results.values()))))
    names, rows = columns.options.coefficients(analysis.terms), list[dict[str, Cell]]()
    for index, name in enumerate(names, -len(names)):  # from the end, because an intercept may come first
        for label, fit in fits.items():
            row = {key: fit.columns[key][index] for key in ("estimate", "std_error")}
            row |= {key: value for key, value in fit.details.items() if key == "residual_df"}
            rows.append({"term": name, "group": label, "rows": sizes[label], **row})
    reasons = {label: str(results.get(label, "too few rows")).partition(":")[0] for label in sizes if label not in fits}
    warnings = [f"No estimate for {label}: {reason}." for label, reason in reasons.items()]
    details: dict[str, Cell] = {
        key: value for key in ("outcome", "event", "exposure") if (value := getattr(analysis, key, None))
    }
    details |= {"shown_terms": len(columns.options.coefficients(analysis.terms[:1]))}
    return ResultTable(
        {key: [row[key] for row in rows] for key in rows[0]},
        title=f"{analysis.method}: {details.get('outcome') or details['event']}, {scope}",
        rows=sum(sizes[label] for label in fits),
        sites=len(fits) if scope == _AT_EACH_SITE else None,
        details=details | {"note": describe_model(analysis, columns.options)},
        tests=[*_heterogeneity(names, rows)],
        warnings=warnings,
    )


def _heterogeneity(names: list[str], rows: list[dict[str, Any]]) -> Iterator[TermTest]:
    for name in names:
        own = [(row["estimate"], row["std_error"] * row["std_error"]) for row in rows if row["term"] == name]
        if len(own) > 1 and all(variance > 0 for _, variance in own):
            mean = math.fsum(each / variance for each, variance in own) / math.fsum(1 / variance for _, variance in own)
            statistic = math.fsum((each - mean) * (each - mean) / variance for each, variance in own)
            yield TermTest(HETEROGENEITY, name, statistic, len(own) - 1)
