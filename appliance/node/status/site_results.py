"""Builds the views of the results that sites share (``privacy.site_metrics``)."""

from msgspec.structs import replace

from appliance.aggregation.norm_limits import limited_sites, site_weights
from appliance.common.ids import NodeName, Version
from appliance.federation.studies.state import StudyState
from appliance.node.status.model_weights import site_contributions
from appliance.node.status.revision_history import evaluating_revision
from appliance.protocol.metric_noise import Margins
from appliance.sdk.views.models import SiteResultView

_NOT_EVALUATED = SiteResultView(samples=0, share=0.0, metrics=None, norm=0.0, limited=False)


def site_results(state: StudyState, version: Version | None) -> dict[NodeName, SiteResultView]:
    """Return each site's metrics of a version, with the rows and the weight with which the site has trained it.

    The result is empty if no site has reported on the version.
    """
    if version is None:
        return {}
    evaluated = _evaluating_round(state, version)
    if not evaluated or state.study.is_evaluation_only:
        return evaluated

    views = {site: replace(view, samples=0, share=0.0) for site, view in evaluated.items()}
    for site, contribution in site_contributions(state, version).items():
        view = views.get(site, _NOT_EVALUATED)
        views[site] = replace(view, samples=contribution.samples, share=contribution.share)
    return dict(sorted(views.items()))


def round_results(state: StudyState, version: Version) -> dict[NodeName, SiteResultView]:
    """Return each site's metrics of a version, with its rows and its weight in the round that started from it.

    The final evaluation trains nothing, so the last version has those of ``site_results`` instead.
    """
    successor = state.lineage.get_successor(version)
    if successor is not None and successor.is_tally:
        return site_results(state, version)
    return _evaluating_round(state, version)


def _evaluating_round(state: StudyState, version: Version) -> dict[NodeName, SiteResultView]:
    reports = state.progress.sites.reports.get(version)
    if not reports:
        return {}

    training = evaluating_revision(state, version).study.of_training_sites(reports)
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
