"""Finds the sites whose shared metrics stand apart from those of the other sites. It only informs operators.

Label skew alone can put an honest site's accuracy anywhere between 0 and 1, especially in early rounds. The rules
therefore need a large gap that the site's class distribution and its weight do not explain, in more than one round.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from statistics import median

from msgspec.structs import replace

from appliance.aggregation.norm_limits import site_weights
from appliance.common.ids import NodeName
from appliance.federation.studies.site_metrics import SiteHistory
from appliance.protocol.metric_noise import MetricNoise, metric_noise, with_margins
from appliance.protocol.metrics import margin_of_error
from appliance.protocol.model_metadata import Metrics, SiteReport
from appliance.protocol.study import Study

RECENT_ROUNDS = 4
MIN_OUTLYING_ROUNDS = 2
"""Among ``RECENT_ROUNDS``. They need not be consecutive: a rollback puts a good model between two bad ones."""
MIN_SAMPLES = 20
"""Smaller validation sets are ignored."""
MIN_OTHER_SITES = 2
ACCURACY_GAP, SKEWED_ACCURACY_GAP = 0.55, 0.7
"""The smallest gap to the nearest other site, beyond the sampling error: with balanced classes, and otherwise."""
BALANCED_MAJORITY, MIXED_MAJORITY = 0.25, 0.6
"""Bounds on the share of a site's most frequent class. Above the second, a low accuracy says nothing about the site:
the model may not have learned that class yet."""
CONFIDENT_LOSS_FACTOR = 4.0
MAX_RELATIVE_WEIGHT = 1.5
"""A site with more than this multiple of the mean weight of the others may have pulled the model towards its data."""
AUROC_MARGIN = 0.2
"""The distance from chance (0.5) on each side. The AUROC does not depend on the class balance."""
LOSS_FACTOR = 100.0
"""For tasks without an accuracy."""
DOMINANT_ACCURACY_GAP, DOMINANT_LOSS_FACTOR = 0.2, 2.0
"""Smaller gaps suffice for a site that claims most validation rows, and a share of them twice that of its weight."""


def find_outliers(history: SiteHistory, study: Study) -> dict[NodeName, str]:
    """Return the sites whose recent metrics stand apart, each with the latest evidence as a phrase."""
    evidence: dict[NodeName, list[str]] = defaultdict(list)
    for version in sorted(history.reports)[-RECENT_ROUNDS:]:
        for site, reason in _round_outliers(history.reports[version], study):
            evidence[site].append(f"for version {version} it reports {reason}")
    needed = 1 if study.is_evaluation_only else MIN_OUTLYING_ROUNDS
    return {site: reasons[-1] for site, reasons in sorted(evidence.items()) if len(reasons) >= needed}


def _round_outliers(reports: Mapping[NodeName, SiteReport], study: Study) -> Iterator[tuple[NodeName, str]]:
    metrics = {
        site: with_margins(study, report.metrics)[0]
        for site, report in reports.items()
        if report.metrics is not None and report.metrics.samples >= MIN_SAMPLES
    }
    if len(metrics) <= MIN_OTHER_SITES:
        return
    weights = site_weights(study.of_training_sites(reports), study.aggregation)
    total = sum(weights.values())
    # Faulty sites that agree must not hide each other, as long as they are a minority.
    accomplices = min(study.aggregation.attackers, (len(metrics) - 1) // 2) - 1

    def find_reason(site: NodeName, own: Metrics, others: Sequence[Metrics]) -> str:
        weight = weights.get(site, 0)
        is_heavy = weight * (len(weights) - 1) > MAX_RELATIVE_WEIGHT * (total - weight)
        return (
            _inverted_auroc(own, others, accomplices)
            or _accuracy_gap(own, others, accomplices, is_heavy=is_heavy)
            or _loss_gap(own, others, accomplices)
            or _dominant_claim(own, others, weight / total)
        )

    noise = metric_noise(study)
    for site, own in metrics.items():
        others = [each for name, each in metrics.items() if name != site]
        if noise is not None:
            closest = _move_towards(own, others, noise)
            if not find_reason(site, closest, [_move_towards(each, [closest], noise) for each in others]):
                continue
        if reason := find_reason(site, own, others):
            yield site, reason


def _move_towards(metrics: Metrics, others: Sequence[Metrics], noise: MetricNoise) -> Metrics:
    """Return the values within the margins that are closest to the median of ``others``."""
    for name, margin in noise.margins(metrics).items():
        value, target = getattr(metrics, name), median(getattr(each, name) for each in others)
        metrics = replace(metrics, **{name: min(max(target, value - margin), value + margin)})
    return metrics


def _inverted_auroc(own: Metrics, others: Sequence[Metrics], accomplices: int) -> str:
    values = sorted(each.auroc for each in others if each.auroc is not None)[accomplices:]
    if own.auroc is None or len(values) < MIN_OTHER_SITES:
        return ""
    if own.auroc > 0.5 - AUROC_MARGIN or values[0] < 0.5 + AUROC_MARGIN:
        return ""
    return f"an AUROC of {_percent(own.auroc)}, and the other sites about {_percent(median(values))}"


def _accuracy_gap(own: Metrics, others: Sequence[Metrics], accomplices: int, *, is_heavy: bool) -> str:
    values = sorted(each.accuracy for each in others)
    noise = margin_of_error(own.accuracy, own.samples)
    above, below = own.accuracy - values[-1 - accomplices] - noise, values[accomplices] - own.accuracy - noise
    # ``usual`` is withheld by a site that has hardly more than one class, and is undefined for a task without classes.
    majority = 1.0 if own.usual is None else own.usual
    # ``f1`` is shared only by a site that has enough samples of every class.
    is_balanced = majority <= BALANCED_MAJORITY or (own.f1 is not None and majority <= MIXED_MAJORITY)
    if majority <= MIXED_MAJORITY:
        is_high = above > (ACCURACY_GAP if is_balanced and not is_heavy else SKEWED_ACCURACY_GAP)
        is_low = below > (ACCURACY_GAP if is_balanced else SKEWED_ACCURACY_GAP)
    else:
        # A model that always predicts this site's class is accurate here. Its loss is low only if the site dominates.
        is_confident = own.loss < median(each.loss for each in others) / CONFIDENT_LOSS_FACTOR
        is_high, is_low = above > SKEWED_ACCURACY_GAP and is_confident and not is_heavy, False
    if not (is_high or is_low):
        return ""
    return f"an accuracy of {_percent(own.accuracy)}, and the other sites about {_percent(median(values))}"


def _loss_gap(own: Metrics, others: Sequence[Metrics], accomplices: int) -> str:
    losses = sorted(each.loss for each in others)
    if any(each.has_accuracy for each in (own, *others)) or losses[0] <= 0:
        return ""
    if own.loss <= LOSS_FACTOR * losses[-1 - accomplices]:
        return ""
    return f"a loss of {own.loss:.4g}, and the other sites about {median(losses):.4g}"


def _dominant_claim(own: Metrics, others: Sequence[Metrics], weight_share: float) -> str:
    share = own.samples / sum(each.samples for each in (own, *others))
    if share <= max(0.5, 2 * weight_share):
        return ""
    accuracy, loss = median(each.accuracy for each in others), median(each.loss for each in others)
    if any(each.has_accuracy for each in (own, *others)):
        is_far = abs(own.accuracy - accuracy) > DOMINANT_ACCURACY_GAP
        values = f"an accuracy of {_percent(own.accuracy)}, and the other sites about {_percent(accuracy)}"
    else:
        is_far = loss > 0 and not loss / DOMINANT_LOSS_FACTOR <= own.loss <= loss * DOMINANT_LOSS_FACTOR
        values = f"a loss of {own.loss:.4g}, and the other sites about {loss:.4g}"
    return f"{values}; with {_percent(share)} of the validation rows, it dominates the pooled metrics" if is_far else ""


def _percent(ratio: float) -> str:
    return f"{100 * ratio:.0f} %"
