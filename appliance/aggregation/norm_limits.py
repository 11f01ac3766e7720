"""Norm limits for secure aggregation, derived from the reports that sites share (``privacy.site_metrics``).

The aggregator can't clip a masked update, so each node scales down its own, and all nodes check the norm of the sum.
No norm tells a faulty site from an honest one whose data differs, so a study must ask for this with
``aggregation.norm_limit``. Otherwise each site's limit is its own reported norm. The committed reports alone thus
show where a limit has acted, also in a stored study that had one without the key.
"""

import math
from collections.abc import Iterable, Mapping
from typing import TypeVar

from msgspec.structs import replace

from appliance.common.ids import NodeName
from appliance.protocol.model_metadata import MAX_NORM, Norms, SiteReport
from appliance.protocol.settings import Aggregation

PARAMETER_SLACK = 2.0
"""The limit on the parameters' norm, as a multiple of the largest norm that is certainly honest."""
BATCH_NORM_SLACK = 8.0
"""The multiple for BatchNorm statistics, which differ far more between honest sites: they follow each site's inputs."""
RETAINED_SLACK = 2.0
"""A site retains its previous limit up to this multiple of its previous norm."""
LARGE_NORM_FACTOR = 2.0
"""A site is named if its norm exceeds this multiple of the limit that the median site would set."""
SUM_TOLERANCE = 1.01
"""Allows for quantization errors in the norm of a sum."""
_QUARTER_OCTAVES = 0.5, 0.5946035575013605, 0.7071067811865476, 0.8408964152537145, 1.0
"""2 ** (k / 4), as literals: every node must compute the same limits."""

_Number = TypeVar("_Number", int, float)


def round_up_norm(norm: float) -> float:
    """Round up to a power of 2 ** (1 / 4)."""
    if not norm:
        return 0.0
    mantissa, exponent = math.frexp(norm)
    rounded_mantissa = next(step for step in _QUARTER_OCTAVES if step >= mantissa)
    return math.ldexp(rounded_mantissa, exponent)


def site_weights(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, int]:
    """Return each site's FedAvg weight."""
    return {site: min(report.samples, settings.most_samples) for site, report in reports.items()}


def _reference_norms(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> Norms:
    """Return the largest norms after ignoring possible attackers. They do not exceed the largest honest norms."""
    parameter_norms = [report.norms.parameters for report in reports.values()]
    statistic_norms = [report.norms.batch_norm for report in reports.values()]
    return Norms(parameters=_robust_max(parameter_norms, settings), batch_norm=_robust_max(statistic_norms, settings))


def _site_limits(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, Norms]:
    """Return each site's limits. The largest sites take more steps per round, so their limits grow with the weight."""
    weights = site_weights(reports, settings)
    reference = _reference_norms(reports, settings)
    reference_weight = _robust_max(weights.values(), settings)

    limits = {}
    for site, report in reports.items():
        size_factor = max(1.0, weights[site] / reference_weight)
        parameters = round_up_norm(reference.parameters * PARAMETER_SLACK * size_factor)
        batch_norm = round_up_norm(reference.batch_norm * BATCH_NORM_SLACK * size_factor)
        limits[site] = Norms(
            parameters=max(parameters, report.min_limits.parameters),
            batch_norm=max(batch_norm, report.min_limits.batch_norm),
        )
    return limits


def allowed_norms(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, Norms]:
    """Return the norms that each site's update may have: the reported norms, unless they exceed the site's limits."""
    reference = _reference_norms(reports, settings)
    allowed = {}
    for site, limits in _site_limits(reports, settings).items():
        reported = reports[site].norms
        allowed[site] = Norms(
            parameters=_allowed_norm(reported.parameters, reference.parameters, limits.parameters),
            batch_norm=_allowed_norm(reported.batch_norm, reference.batch_norm, limits.batch_norm),
        )
    return allowed


def _allowed_norm(norm: float, reference: float, limit: float) -> float:
    """Return the norm to which an update must be scaled.

    The further ``norm`` exceeds the limit, the nearer the result is to ``reference``, as in Hampel's redescending
    estimator. Scaling only to the limit would leave a faulty update's norm several times too large. At a large site,
    training would then diverge.
    """
    if norm <= limit:
        return norm
    reduced = limit * (limit / norm)
    return round_up_norm(max(reference, reduced))


def with_min_limits(
    reports: Mapping[NodeName, SiteReport], earlier: Iterable[Mapping[NodeName, SiteReport]], settings: Aggregation
) -> dict[NodeName, SiteReport]:
    """Set each report's ``min_limits`` from the site's latest report in the ``earlier`` rounds, oldest first.

    As training converges, most updates shrink. The exception is a site whose data pulls against all other sites, such
    as the only site with some class. A limit therefore falls no faster than the site's own norm. ``min_limits`` never
    exceeds the site's previous limits.
    """
    if not settings.norm_limit:
        return {site: replace(report, min_limits=report.norms) for site, report in reports.items()}

    retained: dict[NodeName, Norms] = {}
    for round_reports in earlier:
        allowed = allowed_norms(round_reports, settings)
        for site, limits in _site_limits(round_reports, settings).items():
            retained[site] = Norms(
                parameters=min(limits.parameters, RETAINED_SLACK * allowed[site].parameters, MAX_NORM),
                batch_norm=min(limits.batch_norm, RETAINED_SLACK * allowed[site].batch_norm, MAX_NORM),
            )

    updated = {}
    for site, report in reports.items():
        min_limits = retained.get(site, Norms())
        updated[site] = replace(report, min_limits=min_limits)
    return updated


def _robust_max(values: Iterable[_Number], settings: Aggregation) -> _Number:
    """Return the largest value after dropping the top ``settings.attackers`` values, but no less than the median."""
    ranked = sorted(values, reverse=True)
    median_rank = (len(ranked) - 1) // 2
    return ranked[min(settings.attackers, median_rank)]


def limited_sites(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> list[NodeName]:
    """Return the sites that must scale down their updates, sorted."""
    allowed = allowed_norms(reports, settings)
    return sorted(site for site, norms in allowed.items() if norms != reports[site].norms)


def has_norm_limits(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> bool:
    """Return whether a limit was in force in the round of these committed reports."""
    return bool(settings.attackers) and any(report.min_limits != report.norms for report in reports.values())


def large_norms(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, float]:
    """Return the sites whose norm is far above the median for their size, each with its multiple of the median."""
    by_median = replace(settings, attackers=len(reports))
    without_history = {site: replace(report, min_limits=Norms()) for site, report in reports.items()}
    median = _reference_norms(reports, by_median)

    multiples = {}
    for site, limits in _site_limits(without_history, by_median).items():
        norms = reports[site].norms
        if median.parameters and norms.parameters > LARGE_NORM_FACTOR * limits.parameters:
            multiples[site] = norms.parameters / median.parameters
        elif median.batch_norm and norms.batch_norm > LARGE_NORM_FACTOR * limits.batch_norm:
            multiples[site] = norms.batch_norm / median.batch_norm
    return multiples


def mean_limits(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> Norms:
    """Return the norms that the triangle inequality permits for the weighted mean of the deltas."""
    weights = site_weights(reports, settings)
    allowed = allowed_norms(reports, settings)
    scale = SUM_TOLERANCE / sum(weights.values())
    parameters = scale * math.fsum(weights[site] * norms.parameters for site, norms in allowed.items())
    batch_norm = scale * math.fsum(weights[site] * norms.batch_norm for site, norms in allowed.items())
    return Norms(parameters=parameters, batch_norm=batch_norm)
