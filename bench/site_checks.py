"""Applies the checks that each node runs on its own data to the sites of a simulation."""

import functools
import itertools
import operator
from collections import defaultdict
from collections.abc import Iterator

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import Counts
from appliance.aggregation.wide_ring import Words
from appliance.federation.secagg.encoding import LocalResult
from appliance.federation.studies.round_plan import RoundPlan
from appliance.node.status.data_checks import (
    class_totals,
    fails_elsewhere,
    find_inverted_auroc,
    has_two_classes,
    low_recall_classes,
)
from appliance.node.status.data_warnings import column_warnings
from appliance.protocol.study import Study
from appliance.simulation.secure_sum import SiteBehavior


class SiteChecks(SiteBehavior):
    """Records the sites' statistics, after ``behavior`` has changed them."""

    def __init__(self, behavior: SiteBehavior) -> None:
        self._behavior = behavior
        self.column_sums: dict[str, ColumnSums] = {}
        self.counts: dict[int, dict[str, Counts]] = defaultdict(dict)

    def result(self, site: str, plan: RoundPlan, base: bytes, result: LocalResult) -> LocalResult:
        result = self._behavior.result(site, plan, base, result)
        if plan.kind != "describe":
            self.counts[plan.round][site] = Counts.none(plan.initial.classes, plan.initial.metrics).decode_like(
                result.statistics
            )
        elif plan.initial.columns:
            self.column_sums[site] = ColumnSums.parse(result.statistics, plan.initial.columns)
        return result

    def vector(self, site: str, plan: RoundPlan, chunks: Iterator[Words]) -> Iterator[Words]:
        return self._behavior.vector(site, plan, chunks)

    def column_warnings(self, study: Study) -> list[str]:
        """Return the sites that are warned of a column."""
        if not self.column_sums:
            return []
        pooled = functools.reduce(operator.add, self.column_sums.values()).exact_statistics()
        return [site for site, own in self.column_sums.items() if column_warnings(study, own, pooled, is_included=True)]

    def label_warnings(self) -> list[str]:
        """Return the sites whose labels seem swapped in two consecutive rounds."""
        rounds = []
        for sites in self.counts.values():
            if all(map(has_two_classes, sites.values())):
                pooled = functools.reduce(operator.add, sites.values())
                inverted = [site for site, own in sites.items() if find_inverted_auroc(own) is not None]
                rounds.append({(site, 0) for site in inverted if not fails_elsewhere(sites[site], pooled)})
                continue
            total = sum(map(class_totals, sites.values()))
            rounds.append({(site, label) for site, own in sites.items() for label in low_recall_classes(own, total)})
        return sorted({site for first, second in itertools.pairwise(rounds) for site, _ in first & second})
