"""Summaries of results for fake nodes, with the node's own estimates and texts."""

import msgspec
import numpy as np
from msgspec.structs import replace

from appliance.aggregation.score_histograms import bin_probabilities
from appliance.aggregation.score_statistics import score_statistics
from appliance.common.absence_reasons import format_names
from appliance.common.ids import compute_digest
from appliance.node.summary.estimates import BUILTIN_LABELS
from appliance.node.summary.performance import build_performance
from appliance.protocol.model_metadata import ROC_SCALE, ROC_STEPS, ClassResults, Metrics
from appliance.sdk.views.studies import StudyView
from appliance.sdk.views.summary import CUSTOM_PREFIX, ResultSummary, SitePart

BINS = 256


def score_histograms(rows: int, center: float, miscalibration: float = 0.0) -> np.ndarray:
    """Return the events and the non-events by score, for logits that are normal around ``center``."""
    random = np.random.default_rng(rows)
    logits = random.normal(center, 1.2, rows)
    is_event = random.random(rows) < 1 / (1 + np.exp(-logits - miscalibration))
    bins = np.searchsorted(bin_probabilities(BINS), 1 / (1 + np.exp(-logits))).clip(max=BINS - 1)
    return np.array([np.bincount(bins[is_event], minlength=BINS), np.bincount(bins[~is_event], minlength=BINS)])


def scored_metrics(histograms: np.ndarray) -> Metrics:
    """Return the metrics of a binary classifier with these ``score_histograms``."""
    positives, negatives = histograms
    events, others = int(positives.sum()), int(negatives.sum())
    is_predicted = bin_probabilities(BINS) >= 0.5
    found, false_alarms = int(positives[is_predicted].sum()), int(negatives[is_predicted].sum())
    auroc = float((positives * (negatives.cumsum() - negatives / 2)).sum() / (events * others))

    rates = (np.arange(ROC_STEPS + 1) / ROC_STEPS) ** 2
    roc = np.interp(rates, negatives[::-1].cumsum() / others, positives[::-1].cumsum() / events)
    rows, predicted = events + others, found + false_alarms
    return Metrics(
        accuracy=(found + others - false_alarms) / rows,
        loss=0.3,
        samples=rows,
        auroc=auroc,
        usual=others / rows,
        sensitivity=found / events,
        specificity=1 - false_alarms / others,
        by_class=ClassResults(
            (others, events), (rows - predicted, predicted), (others - false_alarms, found), (auroc, auroc)
        ),
        roc=tuple(round(ROC_SCALE * rate) for rate in roc),
        scores=score_statistics(positives, negatives),
    )


def summary_of(view: StudyView, groups: dict[str, Metrics] | None = None, event: str = "") -> ResultSummary:
    """Return the summary of a view's best model. ``groups`` has the metrics of the internal and the external sites."""
    summary = ResultSummary(study=view.name, is_final=view.state == "finished")
    if view.best is None:
        return summary

    pooled = view.best.metrics
    outcome = "binary" if pooled.sensitivity is not msgspec.UNSET else "other"
    roles = {site: "external" if site in view.validation_only else "internal" for site in view.sites}
    parts = [_part(site, role) for site, role in roles.items()]

    results = []
    for role, metrics in (groups or {}).items():
        sites = [site for site in roles if roles[site] == role]
        results.append(build_performance(role, metrics, outcome, role=role, sites=sites))
    name, role = ("all", "mixed") if view.validation_only else ("internal", "internal")
    results.append(build_performance(name, pooled, outcome, role=role, sites=list(roles), margins=view.best.margins))

    by_site = [
        build_performance(site, report.metrics, outcome, role=roles[site], sites=[site])
        for site, report in view.site_results.items()
    ]
    method_note = "The 95 % intervals treat all rows as independent."
    labels = _labels(results[-1].estimates, view.watch)
    return replace(
        summary,
        version=view.best.version,
        digest=compute_digest(b"best"),
        event=event,
        metrics=labels,
        main_metrics=list(labels)[:4],
        groups=results,
        by_site=by_site,
        sites=parts,
        participation={"evaluated": format_names(list(roles))},
        notes=[method_note, *view.shared_notes],
        method_notes=[method_note],
    )


def _part(site: str, role: str) -> SitePart:
    trains = role == "internal"
    training = "trained in 20 of 20 rounds" if trains else "validation only"
    return SitePart(site=site, role=role, trained=trains, training=training, evaluated=True)


def _labels(available, watch: str) -> dict[str, str]:
    candidates = [watch, CUSTOM_PREFIX + watch, *BUILTIN_LABELS, *available]
    return {key: BUILTIN_LABELS.get(key, key.removeprefix(CUSTOM_PREFIX)) for key in candidates if key in available}
