"""Norm limits for secure aggregation, derived from the reports that sites share (``privacy.site_metrics``).

The aggregator can't clip a masked update, so each node scales down its own, and all nodes check the norm of the sum.
Unlike in ``aggregation.norm_clipping``, the limit is well above the typical norm, so honest studies remain FedAvg.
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
"""The same for BatchNorm statistics, which differ far more between honest sites: they follow each site's inputs."""
RETAINED_SLACK = 2.0
"""A site retains its previous limit up to this multiple of its previous norm."""
SUM_TOLERANCE = 1.01
"""Allows for quantization errors in the norm of a sum."""
_QUARTER_OCTAVES = 0.5, 0.5946035575013605, 0.7071067811865476, 0.8408964152537145, 1.0
"""2 ** (k / 4), as literals: every node must compute the same limits."""

_Number = TypeVar("_Number", int, float)


def round_up_norm(norm: float) -> float:
    """Round up to a power of 2 ** (1 / 4)."""
    mantissa, exponent = math.frexp(norm)
    return math.ldexp(next(step for step in _QUARTER_OCTAVES if step >= mantissa), exponent) if norm else 0.0


def site_weights(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, int]:
    """Return each site's FedAvg weight."""
    return {site: min(report.samples, settings.most_samples) for site, report in reports.items()}


def _reference(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> Norms:
    """Return the norms of rank ``settings.attackers`` + 1, which are at most those of some honest site."""
    return Norms(
        _robust_max((each.norms.parameters for each in reports.values()), settings),
        _robust_max((each.norms.batch_norm for each in reports.values()), settings),
    )


def _limits(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, Norms]:
    """Return each site's limits. The largest sites take more steps per round, so theirs grow with their weight."""
    weights, reference = site_weights(reports, settings), _reference(reports, settings)
    weight = _robust_max(weights.values(), settings)
    factors = {site: max(1.0, own / weight) for site, own in weights.items()}
    return {
        site: Norms(
            max(round_up_norm(reference.parameters * PARAMETER_SLACK * factors[site]), report.min_limits.parameters),
            max(round_up_norm(reference.batch_norm * BATCH_NORM_SLACK * factors[site]), report.min_limits.batch_norm),
        )
        for site, report in reports.items()
    }


def allowed_norms(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, Norms]:
    """Return the norms that each site's update may have: its reported ones, unless they exceed its limits."""
    reference = _reference(reports, settings)
    return {
        site: Norms(
            _allowed_norm(reports[site].norms.parameters, reference.parameters, limits.parameters),
            _allowed_norm(reports[site].norms.batch_norm, reference.batch_norm, limits.batch_norm),
        )
        for site, limits in _limits(reports, settings).items()
    }


def _allowed_norm(norm: float, reference: float, limit: float) -> float:
    """Redescend, like Hampel's estimator: the further a norm exceeds the limit, the nearer it ends to ``reference``.

    Scaling only to the limit would leave a faulty update several times too long. At a large site, training diverges.
    """
    return norm if norm <= limit else round_up_norm(max(reference, limit * (limit / norm)))


def with_min_limits(
    reports: Mapping[NodeName, SiteReport], earlier: Iterable[Mapping[NodeName, SiteReport]], settings: Aggregation
) -> dict[NodeName, SiteReport]:
    """Set each report's ``min_limits`` from the site's latest report in the ``earlier`` rounds, oldest first.

    As training converges, most updates shrink, but not that of a site whose data pulls against all others, such as the
    only one with some class. A limit therefore falls no faster than the site's own norm. It never rises this way.
    """
    retained: dict[NodeName, Norms] = {}
    for round_ in earlier:
        allowed = allowed_norms(round_, settings)
        for site, limits in _limits(round_, settings).items():
            retained[site] = Norms(
                min(limits.parameters, RETAINED_SLACK * allowed[site].parameters, MAX_NORM),
                min(limits.batch_norm, RETAINED_SLACK * allowed[site].batch_norm, MAX_NORM),
            )
    return {site: replace(report, min_limits=retained.get(site, Norms())) for site, report in reports.items()}


def _robust_max(values: Iterable[_Number], settings: Aggregation) -> _Number:
    """Return the largest value after dropping those that may be an attacker's, but no less than the median."""
    ranked = sorted(values, reverse=True)
    return ranked[min(settings.attackers, (len(ranked) - 1) // 2)]


def limited_sites(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> list[NodeName]:
    """Return the sites that must scale down their updates, sorted."""
    return sorted(site for site, norms in allowed_norms(reports, settings).items() if norms != reports[site].norms)


def mean_limits(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> Norms:
    """Return the norms that the triangle inequality permits for the weighted mean of the deltas."""
    weights, allowed = site_weights(reports, settings), allowed_norms(reports, settings)
    scale = SUM_TOLERANCE / sum(weights.values())
    parameters = scale * math.fsum(weights[site] * norms.parameters for site, norms in allowed.items())
    batch_norm = scale * math.fsum(weights[site] * norms.batch_norm for site, norms in allowed.items())
    return Norms(parameters, batch_norm)
