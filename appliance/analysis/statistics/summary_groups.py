"""A summary that withholds some of its groups. Their rows are counted and summed only together."""

import dataclasses
from collections.abc import Collection

import numpy as np
from msgspec.structs import replace

from appliance.analysis.interface import Sums
from appliance.analysis.result import ResultTable
from appliance.analysis.statistics.columns import Columns, Mask
from appliance.analysis.statistics.differencing import Plan
from appliance.analysis.statistics.methods import Summary
from appliance.analysis.statistics.summary import plan_summary

OTHER_GROUPS = "other groups"


def plan_shown_groups(analysis: Summary, columns: Columns, withheld: Collection[str]) -> Sums[Plan]:
    """Plan a summary in which the ``withheld`` groups join the rows that have no group."""
    by = analysis.by or ""
    is_shown = np.array([label not in withheld for label in columns.options.labels(by)])
    plan = yield from plan_summary(analysis, _keep_levels(columns, by, is_shown))

    def compute() -> Sums[ResultTable]:
        table = yield from plan.compute()
        groups = [OTHER_GROUPS if group == f"{by} missing" else group for group in table.columns["group"]]
        return replace(table, columns=table.columns | {"group": groups})

    return dataclasses.replace(plan, compute=compute)


def _keep_levels(columns: Columns, category: str, is_kept: Mask) -> Columns:
    """Return the same rows, in which a category's other levels are missing values."""
    levels = [level for level, keeps in zip(columns.options.levels(category), is_kept, strict=True) if keeps]
    new_codes = np.full(len(is_kept) + 1, len(levels))
    new_codes[np.flatnonzero(is_kept)] = np.arange(len(levels))

    arrays = columns.arrays | {category: new_codes[columns[category]]}
    return dataclasses.replace(columns, options=columns.options.restricted({category: levels}), arrays=arrays)
