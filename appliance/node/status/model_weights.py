"""The rows and the weight with which each site has trained a model, from the sites' reports and the lineage."""

from collections import defaultdict
from typing import NamedTuple
from weakref import WeakKeyDictionary

from appliance.aggregation.norm_limits import site_weights
from appliance.common.ids import NodeName, Version
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import StudyState
from appliance.node.status.past_members import PastMembers
from appliance.node.status.site_participation import participation_key, round_outcomes, training_rounds
from appliance.protocol.model_metadata import GlobalModel, SiteReport


class Contribution(NamedTuple):
    """A site's part in the rounds that a model results from.

    Attributes:
        samples: the training samples in the last of these rounds in which the site took part.
        share: the site's fraction of the FedAvg weight, averaged over all of these rounds.
    """

    samples: int
    share: float


_Contributions = dict[NodeName, Contribution]
_cache: WeakKeyDictionary[Lineage, tuple[object, dict[Version, _Contributions]]] = WeakKeyDictionary()


def site_contributions(state: StudyState, version: Version) -> _Contributions:
    """Return the contribution of each site that has trained a version, and of which any report is retained."""
    reports = state.progress.sites.reports
    key, by_version = _cache.get(state.lineage, (None, {}))
    if key != (state.lineage.next_version, reports):
        by_version = {}
        _cache[state.lineage] = (state.lineage.next_version, reports), by_version

    if version not in by_version:
        by_version[version] = _find_contributions(state, version)
    return by_version[version]


def _find_contributions(state: StudyState, version: Version) -> _Contributions:
    groups = _group_rounds(state, version)
    round_count = sum(map(len, groups))

    samples: dict[NodeName, int] = {}
    shares: defaultdict[NodeName, float] = defaultdict(float)
    for rounds in groups:
        model = rounds[0]
        all_reports = _round_reports(state, model)
        reports = state.study_in(model.round).of_training_sites(all_reports)
        weights = site_weights(reports, state.study.aggregation)
        total_weight = sum(weights.values())
        if len(all_reports) < model.updates:  # a site has left since, and its weight is not the others'
            total_weight = max(total_weight, model.samples)

        for site, report in reports.items():
            samples.setdefault(site, report.samples)
            shares[site] += len(rounds) / round_count * weights[site] / total_weight

    return {site: Contribution(samples=samples[site], share=shares[site]) for site in samples}


def _group_rounds(state: StudyState, version: Version) -> list[list[GlobalModel]]:
    """Return the rounds that a version results from, newest first. Those with equal ``_round_reports`` form a group."""
    versions = state.lineage.contributing_versions(version)
    groups: defaultdict[object, list[GlobalModel]] = defaultdict(list)
    for model, _ in training_rounds(state):
        if model.version not in versions:
            continue
        if model.version - 1 in state.progress.sites.reports:
            groups[model.version].append(model)
        else:
            groups[participation_key(state, model)].append(model)
    return list(groups.values())


def _round_reports(state: StudyState, model: GlobalModel) -> dict[NodeName, SiteReport]:
    """Return the reports of the round that produced a model. If they were dropped, its sites' next ones stand in."""
    retained = state.progress.sites.reports
    if reports := retained.get(model.version - 1):
        return reports

    next_reports: dict[NodeName, SiteReport] = {}
    for base in sorted(retained, reverse=True):
        if base >= model.version:
            next_reports.update(retained[base])

    outcomes = round_outcomes(state, model, PastMembers(None))
    return {site: report for site, report in next_reports.items() if outcomes.get(site) in ("present", "unknown")}
