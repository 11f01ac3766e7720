"""Norm limits for secure aggregation, derived from the reports that sites share (``privacy.site_metrics``).

The aggregator can't clip a masked update, so each node scales down its own, and all nodes check the norm of the sum.
Unlike ``norm_clipping``, the limit is well above the typical norm, so that honest studies remain plain FedAvg.
"""

import math
from collections.abc import Iterable, Mapping
from typing import TypeVar

from appliance.common.ids import NodeName
from appliance.common.model_metadata import Norms, SiteReport
from appliance.common.settings import Aggregation

PARAMETER_SLACK = 2.0
"""The limit on the parameters' norm, as a multiple of the largest norm that is certainly honest."""
BATCH_NORM_SLACK = 8.0
"""The same for BatchNorm statistics, which differ far more between honest sites: they follow each site's inputs."""
MAX_SMALL_SITE_FACTOR = 8.0
"""Caps the extra allowance of a small site. The largest allowed norm also bounds the quantization step."""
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


def allowed_norms(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> dict[NodeName, Norms]:
    """Return the norms that each site's update may have: its reported ones, unless they exceed the limits.

    With a = ``settings.attackers``, the value of rank a + 1 is at most that of some honest site. The a largest sites
    take more steps per round than the others, so their limit grows with their weight. So does that of a smaller site
    with its inverse: near convergence, its update must balance those of all heavier sites.
    """
    weights = site_weights(reports, settings)
    weight = _robust_max(weights.values(), settings)
    parameters = _robust_max((each.norms.parameters for each in reports.values()), settings)
    batch_norm = _robust_max((each.norms.batch_norm for each in reports.values()), settings)
    factors = {site: max(own / weight, min(weight / own, MAX_SMALL_SITE_FACTOR)) for site, own in weights.items()}
    return {
        site: Norms(
            _allowed_norm(report.norms.parameters, parameters, PARAMETER_SLACK * factors[site]),
            _allowed_norm(report.norms.batch_norm, batch_norm, BATCH_NORM_SLACK * factors[site]),
        )
        for site, report in reports.items()
    }


def _allowed_norm(norm: float, reference: float, slack: float) -> float:
    """Redescend, like Hampel's estimator: the further a norm exceeds the limit, the nearer it ends to ``reference``.

    Scaling only to the limit would leave a faulty update several times too long. At a large site, training diverges.
    """
    limit = round_up_norm(reference * slack)
    return norm if norm <= limit else round_up_norm(max(reference, limit * (limit / norm)))


def _robust_max(values: Iterable[_Number], settings: Aggregation) -> _Number:
    """Return the largest value after dropping those that may be an attacker's, but no less than the median."""
    ranked = sorted(values, reverse=True)
    return ranked[min(settings.attackers, (len(ranked) - 1) // 2)]


def limited_sites(reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> list[NodeName]:
    """Return the sites that must scale down their updates, sorted."""
    return sorted(site for site, norms in allowed_norms(reports, settings).items() if norms != reports[site].norms)


def exceeds_limits(mean: Norms, reports: Mapping[NodeName, SiteReport], settings: Aggregation) -> bool:
    """Return whether a weighted mean of deltas is longer than the triangle inequality permits."""
    weights, allowed = site_weights(reports, settings), allowed_norms(reports, settings)
    scale = SUM_TOLERANCE / sum(weights.values())
    parameters = scale * math.fsum(weights[site] * norms.parameters for site, norms in allowed.items())
    batch_norm = scale * math.fsum(weights[site] * norms.batch_norm for site, norms in allowed.items())
    return mean.parameters > parameters or mean.batch_norm > batch_norm
