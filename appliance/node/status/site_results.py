"""Builds the views of the results that sites share (``privacy.site_metrics``)."""

from appliance.aggregation.norm_limits import limited_sites, site_weights
from appliance.common.ids import NodeName, Version
from appliance.federation.studies.state import StudyState
from appliance.protocol.metric_noise import Margins
from appliance.sdk.views.models import SiteResultView


def site_results(state: StudyState, version: Version | None) -> dict[NodeName, SiteResultView]:
    """Return the sites' reports from the round that evaluated a version; empty if there are none."""
    if version is None:
        return {}
    reports = state.progress.sites.reports.get(version)
    if not reports:
        return {}

    training = state.study.of_training_sites(reports)
    settings = state.study.aggregation
    weights = site_weights(training, settings)
    limited = limited_sites(training, settings)
    total_weight = sum(weights.values())

    views = {}
    for site, report in sorted(reports.items()):
        metrics = None
        margins: Margins = {}
        if report.metrics is not None:
            metrics, margins = state.with_margins(report.metrics)

        if site in training:
            samples = report.samples
            norm = report.norms.parameters
            share = weights[site] / total_weight
        else:
            samples = 0
            norm = 0.0
            share = 0.0

        views[site] = SiteResultView(
            samples=samples, share=share, metrics=metrics, norm=norm, limited=site in limited, margins=margins
        )
    return views


def site_results_version(state: StudyState) -> Version | None:
    """Return the best model's version if sites have reported its metrics; otherwise the latest reported version."""
    reports = state.progress.sites.reports
    best = state.lineage.tracker.best
    if best is not None:
        reports_of_best = reports.get(best.version, {})
        if any(report.metrics is not None for report in reports_of_best.values()):
            return best.version
    return max(reports, default=None)
