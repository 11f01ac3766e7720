"""Converts the metrics that a training program reports by name into evaluation statistics, which sites can add.

The initial model fixes a study's metrics, because all sites must contribute statistics of the same length to a sum.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

import msgspec
from msgspec import Struct

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.aggregation.site_reports import MIN_SHARED_SAMPLES
from appliance.common.errors import RemoteError
from appliance.protocol.metrics import EXACT_ACCURACY, NO_ACCURACY, REPORTED_PROPORTIONS, without_internal_metrics
from appliance.protocol.model_metadata import MAX_METRICS, MetricName, SampleCount
from appliance.site.work_orders import WorkOrder

MAX_CUSTOM_METRICS = MAX_METRICS - 1
"""One of a study's metrics is ``EXACT_ACCURACY`` or ``NO_ACCURACY``."""

_PRIMARY = ("loss", "accuracy")
_ALIASES = {
    name: rf"(?:(?:eval|val|valid|validation|test)[ /-])?{pattern}(?: epoch)?"
    for name, pattern in {"loss": "loss", "accuracy": "acc(?:uracy)?", "f1": "f1", "auroc": "auroc"}.items()
}
_FLOAT32_TOLERANCE = 1e-6


class MetricsReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The base model's metrics at one site.

    Attributes:
        samples: the number of validation samples.
        metrics: the values by name; None stands for NaN and infinity.
    """

    samples: SampleCount
    metrics: dict[str, float | None]


@dataclass(frozen=True, slots=True)
class ConvertedReport:
    """Encoded evaluation statistics.

    Attributes:
        counts, kept: those that the site shares, and those that stay at the site.
        warnings: what was left out, and why.
    """

    counts: bytes = b""
    kept: bytes = b""
    warnings: tuple[str, ...] = ()


def declared_metrics(report: MetricsReport, order: WorkOrder) -> tuple[MetricName, ...]:
    """Return the metrics of a study, given those of its initial model. Raises RemoteError."""
    values = _normalize(report.metrics, order)
    custom = [name for name in values if name not in _PRIMARY]
    if len(custom) > MAX_CUSTOM_METRICS:
        raise RemoteError(
            f"metrics has {len(custom)} names besides loss and accuracy, and a study can have {MAX_CUSTOM_METRICS}: "
            f"leave out some of {', '.join(custom)}"
        )
    return *custom, EXACT_ACCURACY if "accuracy" in values else NO_ACCURACY


def convert_report(report: MetricsReport, order: WorkOrder) -> ConvertedReport:
    """Return the statistics for a work order. Raises RemoteError if the report is invalid for any study."""
    values, warnings = _normalize(report.metrics, order), []
    if values.keys().isdisjoint(_PRIMARY):
        name, is_negated = _watched_name(order), order.study.rounds.monitored_metric.better == "higher"
        if (value := values[name]) is None:
            return ConvertedReport(warnings=(f"no metrics are reported: {name} is not a number, and there is no loss",))
        values["loss"] = -value if is_negated else value
        warnings.append(f"metrics has no loss, so this site reports {'minus ' * is_negated}{name} as the loss")
    accuracy = values.pop("accuracy", None)
    if "loss" not in values:
        values["loss"] = None if accuracy is None else 1 - accuracy
        warnings.append("metrics has no loss, so this site reports its error rate (1 - accuracy) as the loss")
    loss = values.pop("loss")
    if accuracy is None and loss is None:
        accuracy = 0.0  # a diverged model, which the other sites must hear about
    if order.classes:
        return ConvertedReport(warnings=("no metrics are reported: the study has classes, so it needs counts=",))
    if accuracy is None and EXACT_ACCURACY in order.metrics:
        return ConvertedReport(warnings=("no metrics are reported: the study has an accuracy, and metrics has none",))

    privacy = order.study.privacy
    allowed = () if privacy.epsilon is not None else without_internal_metrics(order.metrics)
    ignored = [name for name in values if name not in allowed]
    if NO_ACCURACY in order.metrics:
        ignored += ["accuracy"] if accuracy else []
        accuracy = None
    if ignored:
        reason = (
            "a study has only the metrics submitted for its initial model; pass first=, and report them for all work"
            if privacy.epsilon is None
            else "with privacy.epsilon, sites share only loss and accuracy"
        )
        warnings.append(f"ignoring {', '.join(ignored)}: {reason}")
    own = dict.fromkeys(order.metrics) | {name: values.get(name) for name in allowed}
    if EXACT_ACCURACY in own:
        own[EXACT_ACCURACY] = accuracy

    total = min(report.samples, MAX_EVALUATED_SAMPLES)
    shared = round_down_count(total) if privacy.hides_row_counts else total
    if shared < MIN_SHARED_SAMPLES:
        shared, needed = 0, 12 if privacy.hides_row_counts else MIN_SHARED_SAMPLES
        warnings.append(f"the metrics stay at this site: sharing needs {needed} validation samples, and it has {total}")
    counts, kept = (_to_counts(cases, loss, accuracy, own).encode() for cases in (shared, total - shared))
    return ConvertedReport(counts, kept, tuple(warnings))


def complete_counts(content: bytes, order: WorkOrder) -> bytes:
    """Add the study's internal metric, which programs don't see, to encoded statistics. Raises RemoteError."""
    visible = without_internal_metrics(order.metrics)
    counts = Counts.none(order.classes, visible, multi_label=order.is_multi_label).parsed(content)
    if visible == order.metrics:
        return content
    has_accuracy = EXACT_ACCURACY in order.metrics
    exact = counts.with_own({EXACT_ACCURACY: counts.right / max(counts.cases, 1)})
    own, defined = (
        {name: {**accuracy, **custom}.get(name, 0) for name in order.metrics}
        for accuracy, custom in ((exact.own, counts.own), (exact.defined, counts.defined))
    )
    return replace(counts, right=counts.right if has_accuracy else 0, own=own, defined=defined).encode()


def _to_counts(cases: int, loss: float | None, accuracy: float | None, own: Mapping[str, float | None]) -> Counts:
    counts = Counts.of(cases, round((accuracy or 0.0) * cases), math.nan if loss is None else loss)
    defined = {name: 0 if value is None else cases for name, value in own.items()}
    return counts.with_own({name: value or 0.0 for name, value in own.items()}, defined)


def _watched_name(order: WorkOrder) -> MetricName:
    return order.study.rounds.watch.replace("_", " ")


def _normalize(metrics: Mapping[str, float | None], order: WorkOrder) -> dict[MetricName, float | None]:
    """Return the values by the names that a study uses. They include a loss, an accuracy or the monitored metric.

    Raises RemoteError.
    """
    names = {given: _metric_name(given) for given in metrics}
    for builtin, pattern in _ALIASES.items():
        aliases = [given for given, name in names.items() if re.fullmatch(pattern, name, re.IGNORECASE)]
        if builtin not in names.values() and len(aliases) == 1:
            names[aliases[0]] = builtin
    values: dict[MetricName, float | None] = {}
    for given, name in names.items():
        if name in values:
            raise RemoteError(f"metrics has two names for {name}: rename {given}")
        value = metrics[given]
        if value is not None and name in {"accuracy", *REPORTED_PROPORTIONS}:
            if not 0 <= value <= 1 + _FLOAT32_TOLERANCE:
                raise RemoteError(f"metrics: {given} is {value:g}: give a fraction from 0 to 1, not a percentage")
            value = min(value, 1.0)
        values[name] = value
    if values.keys().isdisjoint({*_PRIMARY, _watched_name(order)}):
        raise RemoteError(
            f"metrics has no loss, no accuracy, and not the metric of rounds.watch ({order.study.rounds.watch}): add "
            f"one, or set rounds.watch and rounds.better to choose among {', '.join(values) or 'your metrics'}"
        )
    return values


def _metric_name(given: str) -> MetricName:
    name = given.replace("_", " ").strip()  # nodes of release 0.2 reject an underscore
    if name.lower() in {*_PRIMARY, *REPORTED_PROPORTIONS}:
        return name.lower()
    try:
        msgspec.convert(name, MetricName)
    except msgspec.ValidationError:
        raise RemoteError(
            f"metrics: rename {given!r}: a name has at most 40 ASCII letters, digits, spaces and _%./()-, and begins "
            "with a letter or a digit"
        ) from None
    if not without_internal_metrics([name]):
        raise RemoteError(f"metrics: rename {given!r}: the name is reserved")
    return name
