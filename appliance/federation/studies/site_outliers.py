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
from appliance.protocol.metrics import ACCURACY, LOSS, margin_of_error
from appliance.protocol.model_metadata import Metrics, SiteReport
from appliance.protocol.study import Study

RECENT_ROUNDS = 4
MIN_OUTLYING_ROUNDS = 2
"""A site must stand apart in this many of the ``RECENT_ROUNDS``. The rounds need not be consecutive: a rollback puts a
good model between two bad models."""
MIN_SAMPLES = 20
"""Smaller validation sets are ignored."""
MIN_OTHER_SITES = 2
ACCURACY_GAP = 0.55
"""With balanced classes, an outlier's smallest gap to the nearest other site, beyond the sampling error."""
SKEWED_ACCURACY_GAP = 0.7
"""Replaces ``ACCURACY_GAP`` if the site's classes or its weight could explain a gap."""
BALANCED_MAJORITY = 0.25
"""A site's classes are balanced if its most frequent class has at most this fraction of its samples."""
MIXED_MAJORITY = 0.6
"""If a site's most frequent class exceeds this fraction of its samples, a low accuracy says nothing about the site:
the model may not have learned that class yet."""
CONFIDENT_LOSS_FACTOR = 4.0
MAX_RELATIVE_WEIGHT = 1.5
"""A site with more than this multiple of the mean weight of the others may have pulled the model towards its data."""
AUROC_MARGIN = 0.2
"""The distance from chance (0.5) on each side. The AUROC does not depend on the class balance."""
LOSS_FACTOR = 100.0
"""In a task without an accuracy, an outlier's loss exceeds this multiple of the nearest other site's loss."""

# Smaller gaps suffice for a site that claims most validation rows, and over twice its fraction of the total weight.
DOMINANT_ACCURACY_GAP = 0.2
DOMINANT_LOSS_FACTOR = 2.0


def find_outliers(history: SiteHistory, study: Study) -> dict[NodeName, str]:
    """Return the sites whose recent metrics stand apart, each with the latest evidence as a phrase."""
    evidence: dict[NodeName, list[str]] = defaultdict(list)
    for version in sorted(history.reports)[-RECENT_ROUNDS:]:
        for site, reason in _round_outliers(history.reports[version], study):
            evidence[site].append(f"for version {version} it reports {reason}")

    needed = 1 if study.is_evaluation_only else MIN_OUTLYING_ROUNDS
    return {site: reasons[-1] for site, reasons in sorted(evidence.items()) if len(reasons) >= needed}


def _round_outliers(reports: Mapping[NodeName, SiteReport], study: Study) -> Iterator[tuple[NodeName, str]]:
    """Yield the sites that stand apart in one round, each with the evidence as a phrase."""
    metrics: dict[NodeName, Metrics] = {}
    for site, report in reports.items():
        if report.metrics is not None and report.metrics.samples >= MIN_SAMPLES:
            displayed, _ = with_margins(study, report.metrics)
            metrics[site] = displayed
    if len(metrics) <= MIN_OTHER_SITES:
        return

    weights = site_weights(study.of_training_sites(reports), study.aggregation)
    total_weight = sum(weights.values())

    # Faulty sites that agree must not hide each other, as long as they are a minority.
    largest_minority = (len(metrics) - 1) // 2
    faulty_sites = min(study.aggregation.attackers, largest_minority)
    accomplices = max(0, faulty_sites - 1)

    def find_reason(site: NodeName, own: Metrics, others: Sequence[Metrics]) -> str:
        weight = weights.get(site, 0)
        other_site_count = len(weights) - 1
        weight_of_others = total_weight - weight
        is_heavy = weight * other_site_count > MAX_RELATIVE_WEIGHT * weight_of_others
        gap = (
            _inverted_auroc(own, others, accomplices)
            or _accuracy_gap(own, others, accomplices, is_heavy=is_heavy)
            or _loss_gap(own, others, accomplices)
        )
        # A site that does not train evaluates all its rows, and they select no model.
        if gap or study.is_evaluation_only or not study.trains_at(site):
            return gap
        return _dominant_claim(own, others, weight_fraction=weight / total_weight)

    noise = metric_noise(study)
    for site, own in metrics.items():
        others = [other for name, other in metrics.items() if name != site]
        if noise is not None:
            closest_own = _move_towards(own, others, noise)
            closest_others = [_move_towards(other, [closest_own], noise) for other in others]
            if not find_reason(site, closest_own, closest_others):
                continue  # the noise can explain any gap
        if reason := find_reason(site, own, others):
            yield site, reason


def _move_towards(metrics: Metrics, others: Sequence[Metrics], noise: MetricNoise) -> Metrics:
    """Return the values within the margins that are closest to the median of ``others``."""
    margins = noise.margins(metrics)
    if ACCURACY.name in margins:
        median_accuracy = median(other.accuracy for other in others)
        accuracy = _closest_to(median_accuracy, value=metrics.accuracy, margin=margins[ACCURACY.name])
        metrics = replace(metrics, accuracy=accuracy)

    median_loss = median(other.loss for other in others)
    loss = _closest_to(median_loss, value=metrics.loss, margin=margins[LOSS.name])
    return replace(metrics, loss=loss)


def _closest_to(target: float, *, value: float, margin: float) -> float:
    """Return the number within ``margin`` of ``value`` that is closest to ``target``."""
    return min(max(target, value - margin), value + margin)


def _inverted_auroc(own: Metrics, others: Sequence[Metrics], accomplices: int) -> str:
    """Describe an AUROC far below chance where the other sites are far above chance; otherwise return ""."""
    aurocs = sorted(other.auroc for other in others if other.auroc is not None)
    trusted_aurocs = aurocs[accomplices:]
    if own.auroc is None or len(trusted_aurocs) < MIN_OTHER_SITES:
        return ""

    lowest_other = trusted_aurocs[0]
    if own.auroc > 0.5 - AUROC_MARGIN or lowest_other < 0.5 + AUROC_MARGIN:
        return ""

    typical = median(trusted_aurocs)
    return f"an AUROC of {_percent(own.auroc)}, and the other sites about {_percent(typical)}"


def _accuracy_gap(own: Metrics, others: Sequence[Metrics], accomplices: int, *, is_heavy: bool) -> str:
    """Describe an accuracy far above or below all other sites, apart from ``accomplices``; otherwise return ""."""
    accuracies = sorted(other.accuracy for other in others)
    highest_other = accuracies[-1 - accomplices]
    lowest_other = accuracies[accomplices]
    sampling_error = margin_of_error(own.accuracy, own.samples)
    gap_above = own.accuracy - highest_other - sampling_error
    gap_below = lowest_other - own.accuracy - sampling_error

    # ``usual`` is withheld by a site that has hardly more than one class, and is undefined for a task without classes.
    majority = 1.0 if own.usual is None else own.usual
    if majority <= MIXED_MAJORITY:
        # ``f1`` is shared only by a site that has enough samples of every class.
        is_balanced = majority <= BALANCED_MAJORITY or own.f1 is not None
        max_gap_below = ACCURACY_GAP if is_balanced else SKEWED_ACCURACY_GAP
        max_gap_above = SKEWED_ACCURACY_GAP if is_heavy else max_gap_below
        is_outlier = gap_above > max_gap_above or gap_below > max_gap_below
    else:
        # A model that always predicts this site's class is accurate here. Its loss is low only if the site dominates.
        median_loss = median(other.loss for other in others)
        is_confident = own.loss < median_loss / CONFIDENT_LOSS_FACTOR
        is_outlier = gap_above > SKEWED_ACCURACY_GAP and is_confident and not is_heavy
    if not is_outlier:
        return ""

    typical = median(accuracies)
    return f"an accuracy of {_percent(own.accuracy)}, and the other sites about {_percent(typical)}"


def _loss_gap(own: Metrics, others: Sequence[Metrics], accomplices: int) -> str:
    """Describe a loss far above the other sites' losses, in a task without an accuracy; otherwise return ""."""
    if any(metrics.has_accuracy for metrics in (own, *others)):
        return ""

    losses = sorted(other.loss for other in others)
    if losses[0] <= 0:
        return ""
    highest_other = losses[-1 - accomplices]
    if own.loss <= LOSS_FACTOR * highest_other:
        return ""
    return f"a loss of {own.loss:.4g}, and the other sites about {median(losses):.4g}"


def _dominant_claim(own: Metrics, others: Sequence[Metrics], weight_fraction: float) -> str:
    """Describe the unusual metrics of a site that claims most of the validation rows; otherwise return ""."""
    all_metrics = (own, *others)
    row_fraction = own.samples / sum(metrics.samples for metrics in all_metrics)
    if row_fraction <= max(0.5, 2 * weight_fraction):
        return ""

    if any(metrics.has_accuracy for metrics in all_metrics):
        accuracy = median(other.accuracy for other in others)
        is_far = abs(own.accuracy - accuracy) > DOMINANT_ACCURACY_GAP
        comparison = f"an accuracy of {_percent(own.accuracy)}, and the other sites about {_percent(accuracy)}"
    else:
        loss = median(other.loss for other in others)
        is_within_factor = loss / DOMINANT_LOSS_FACTOR <= own.loss <= loss * DOMINANT_LOSS_FACTOR
        is_far = loss > 0 and not is_within_factor
        comparison = f"a loss of {own.loss:.4g}, and the other sites about {loss:.4g}"

    if not is_far:
        return ""
    return f"{comparison}; with {_percent(row_fraction)} of the validation rows, it dominates the pooled metrics"


def _percent(ratio: float) -> str:
    return f"{100 * ratio:.0f} %"
