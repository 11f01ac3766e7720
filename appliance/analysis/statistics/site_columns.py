"""Finds the categories whose levels are the sites, such as a column with the name of each hospital."""

from collections.abc import Sequence

from appliance.analysis.interface import Sums
from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import RowSet, count_overlaps
from appliance.analysis.statistics.options import MIN_ROWS
from appliance.analysis.statistics.withholding import GroupedPlan

_FAMILIES = ("site",)


def match_sites(name: str, rows: Columns, plans: Sequence[GroupedPlan]) -> Sums[dict[str, str] | None]:
    """Return the level of a category that each site has; None unless each level in ``rows`` is small or one site.

    ``plans`` are the tables by site. A level must equal its site within the rows of each of them.
    """
    levels = {}
    for code, label in enumerate(rows.options.labels(name)):
        levels[label] = RowSet(columns=rows, families=_FAMILIES, scope="", levels=((name, code),))

    level_by_site = {}
    for plan in plans:
        sites = plan.groups.countable
        site_sets = [RowSet(columns=plan.rows_by_group[site], families=_FAMILIES, scope="") for site in sites]
        all_rows = RowSet(columns=plan.rows, families=_FAMILIES, scope="")
        overlaps = yield from count_overlaps([*levels.values(), *site_sets, all_rows])
        (gram,) = overlaps.grams.values()

        for level, label in enumerate(levels):
            if gram[level, level] < MIN_ROWS:
                continue
            for index, site in enumerate(sites, start=len(levels)):
                if gram[level, -1] == gram[level, index] == gram[index, index]:
                    level_by_site[site] = label
                    break
            else:
                return None
    return level_by_site
