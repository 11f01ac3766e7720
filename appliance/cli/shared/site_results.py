"""The table of each site's results in a study with ``privacy.site_metrics = "shared"``."""

from collections.abc import Mapping, Sequence

from msgspec import UNSET
from rich.text import Text

from appliance.cli.shared.rendering import console, table
from appliance.common.ids import NodeName, Version
from appliance.node.status.formatting import format_metric_value, format_percent, metric_label
from appliance.protocol.metric_noise import MARGIN_NOTE
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.substitute_loss import is_loss_substituted
from appliance.sdk.summary_tables import describe_averaged_labels
from appliance.sdk.views.models import SiteResultView

_AUROC = MetricSpec(name="auroc", better="higher")
_LIMITED_NOTE = "* limited: the site's update exceeded the norm limit, and was scaled down"


def print_site_results(
    results: Mapping[Version, Mapping[NodeName, SiteResultView]], watched: MetricSpec, *, has_updates: bool = True
) -> None:
    """Print one row per version and site. An evaluation-only study has no updates, and so no weights or norms."""
    all_results: list[SiteResultView] = []
    for by_site in results.values():
        all_results.extend(by_site.values())
    metrics = _select_metrics(all_results, watched)
    has_sensitivity = any(_sensitivity(result) is not None for result in all_results)

    labels = [metric_label(metric.name) for metric in metrics]
    if has_sensitivity:
        labels.append("sens.")
    numeric_headings = (*labels, "val. rows")
    if has_updates:
        numeric_headings = ("rows", "share", *numeric_headings, "norm")

    listing = table("version", "site", *numeric_headings, right=("version", *numeric_headings))
    for version, by_site in results.items():
        for site, result in sorted(by_site.items()):
            name = f"{site} *" if result.limited else site
            cells = _metric_cells(result, metrics, has_sensitivity=has_sensitivity)
            if has_updates:
                norm = f"{result.norm:.3g}" if result.norm else "-"
                cells = [str(result.samples), format_percent(result.share), *cells, norm]
            listing.add_row(str(version), Text(name), *cells)

    console().print(listing)
    latest = results[max(results)] if results else {}
    for note in describe_averaged_labels({site: each.metrics for site, each in latest.items() if each.metrics}):
        console().print(note)
    if any(result.margins for result in all_results):
        console().print(MARGIN_NOTE)
    if any(result.limited for result in all_results):
        console().print(_LIMITED_NOTE)


def _select_metrics(results: Sequence[SiteResultView], watched: MetricSpec) -> list[MetricSpec]:
    """Return the metrics to show: the watched metric or else the accuracy, if a site reports it, and then the loss.

    With two classes, the AUROC replaces the accuracy, which is highest at the site with the fewest events.
    """
    candidates = [watched, ACCURACY]
    if any(_sensitivity(result) is not None for result in results):
        candidates = [_AUROC] if watched == ACCURACY else [watched, _AUROC]

    reported = [result.metrics for result in results if result.metrics is not None]
    if is_loss_substituted(reported, watched):
        return [watched]

    for candidate in candidates:
        is_reported = any(candidate.get_value(metrics) is not None for metrics in reported)
        if is_reported and candidate.name != LOSS.name:
            return [candidate, LOSS]
    return [LOSS]


def _sensitivity(result: SiteResultView) -> float | None:
    if result.metrics is None or result.metrics.sensitivity is UNSET:
        return None
    return result.metrics.sensitivity


def _metric_cells(result: SiteResultView, metrics: Sequence[MetricSpec], *, has_sensitivity: bool) -> list[str]:
    scores = [_format_metric(metric, result) for metric in metrics]
    if has_sensitivity:
        sensitivity = _sensitivity(result)
        scores.append("-" if sensitivity is None else format_percent(sensitivity))

    validation_rows = "-" if result.metrics is None else str(result.metrics.samples)
    return [*scores, validation_rows]


def _format_metric(metric: MetricSpec, result: SiteResultView) -> str:
    if result.metrics is None:
        return "-"

    value: float | None
    if metric == ACCURACY:
        # The column exists only if some site has an accuracy, so 0 is a result and not a task without one.
        value = result.metrics.accuracy
    else:
        value = metric.get_value(result.metrics)
    if value is None:
        return "-"
    return format_metric_value(metric, value, result.margins).replace(" ± ", "±")
