"""The table of each site's results in a study with ``privacy.site_metrics = "shared"``."""

from collections.abc import Mapping

from rich.text import Text

from appliance.cli.shared.rendering import console, table
from appliance.common.ids import NodeName, Version
from appliance.node.status.formatting import format_metric_value, format_percent, metric_label
from appliance.protocol.metric_noise import MARGIN_NOTE
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.models import SiteResultView

_LIMITED_NOTE = "* limited: the site's update exceeded the norm limit, and was scaled down"


def print_site_results(results: Mapping[Version, Mapping[NodeName, SiteResultView]], watched: MetricSpec) -> None:
    """Print one row per version and site."""
    sites = [(version, *site) for version, by_site in results.items() for site in sorted(by_site.items())]
    reported = [result.metrics for _, _, result in sites if result.metrics is not None]
    available = (
        metric for metric in (watched, ACCURACY) if any(metric.get_value(each) is not None for each in reported)
    )
    metrics = [*[metric for metric in available if metric.name != LOSS.name][:1], LOSS]
    names = [metric_label(metric.name) for metric in metrics]
    numbers = ("rows", "share", *names, "val. rows", "norm")
    listing = table("version", "site", *numbers, right=("version", *numbers))
    for version, site, result in sites:
        values = [None if result.metrics is None else _value(metric, result.metrics) for metric in metrics]
        listing.add_row(
            str(version),
            Text(f"{site} *" if result.limited else site),
            str(result.samples),
            format_percent(result.share),
            *(
                "-" if value is None else format_metric_value(metric, value, result.margins).replace(" ± ", "±")
                for metric, value in zip(metrics, values, strict=True)
            ),
            "-" if result.metrics is None else str(result.metrics.samples),
            f"{result.norm:.3g}" if result.norm else "-",
        )
    console().print(listing)
    if any(result.margins for _, _, result in sites):
        console().print(MARGIN_NOTE)
    if any(result.limited for _, _, result in sites):
        console().print(_LIMITED_NOTE)


def _value(metric: MetricSpec, metrics: Metrics) -> float | None:
    # The column exists only if some site has an accuracy, so 0 is a result and not a task without one.
    return metrics.accuracy if metric == ACCURACY else metric.get_value(metrics)
