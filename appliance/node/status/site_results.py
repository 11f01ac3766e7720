"""Builds the views of the results that sites share (``privacy.site_metrics``)."""

from appliance.aggregation.norm_limits import limited_sites, site_weights
from appliance.common.ids import NodeName, Version
from appliance.federation.studies.state import StudyState
from appliance.protocol.metric_noise import with_margins
from appliance.sdk.views.models import SiteResultView


def site_results(state: StudyState, version: Version | None) -> dict[NodeName, SiteResultView]:
    """Return the sites' reports from the round that evaluated a version; empty if there are none."""
    reports = None if version is None else state.progress.sites.reports.get(version)
    if not reports:
        return {}
    training, settings = state.study.of_training_sites(reports), state.study.aggregation
    weights, limited = site_weights(training, settings), limited_sites(training, settings)
    total = sum(weights.values())
    views = {}
    for site, each in sorted(reports.items()):
        metrics, margins = (None, {}) if each.metrics is None else with_margins(state.study, each.metrics)
        samples, norm = (each.samples, each.norms.parameters) if site in training else (0, 0.0)
        share = weights[site] / total if site in training else 0.0
        views[site] = SiteResultView(samples, share, metrics, norm, site in limited, margins)
    return views


def site_results_version(state: StudyState) -> Version | None:
    """Return the best model's version if sites have reported its metrics; otherwise the latest reported version."""
    reports, best = state.progress.sites.reports, state.lineage.tracker.best
    if best is not None and any(each.metrics is not None for each in reports.get(best.version, {}).values()):
        return best.version
    return max(reports, default=None)
