"""The part of ``p2pfl-node simulate`` that shows each site's results, as a table and as JSON."""

from collections.abc import Iterator, Mapping
from typing import get_args

import click
from rich.table import Table
from rich.text import Text

from appliance.cli.shared.rendering import console, table
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.node.summary.verdicts import describe_start, describe_verdicts, label_model, name_pairs
from appliance.protocol.metrics import ACCURACY, AUROC, BUILTIN_METRICS, LOSS, MetricSpec, without_internal_metrics
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.study import Study
from appliance.sdk.views.summary import ModelName
from appliance.simulation.jobs.comparison import choose_tested_metric, compare_models, models_of
from appliance.simulation.jobs.training_job import SimulationResult
from appliance.simulation.site_result import SiteResult

_WIDTH = 80
_MAX_NAME_WIDTH = 24
"""A longer name of a site is folded."""
_SAMPLES_WIDTH = len("samples")
_COLUMN_GAP = 3


def print_sites(sites: Mapping[str, SiteResult], watched: MetricSpec, heading: str, *, initial: str | None) -> None:
    """Print one table for all sites, and the differences that their samples support."""
    present = [(name, each) for site in sites.values() for name, each in models_of(site).items() if each is not None]
    models: list[ModelName] = [name for name in get_args(ModelName) if name in dict(present)]
    metrics: list[MetricSpec] = []
    custom_names = [name for _, each in present for name in without_internal_metrics(each.own)]
    custom = [MetricSpec(name=name, better=watched.better) for name in dict.fromkeys(custom_names)]
    for metric in (watched, ACCURACY, AUROC, *custom):
        is_reported = any(metric.get_value(each) is not None for _, each in present)
        if is_reported and metric.name not in (shown.name for shown in metrics):
            metrics.append(metric)

    if not metrics:
        return
    click.echo("\n" + wrap(heading, width=_WIDTH))
    if models == ["global"]:
        for group in _group_columns(sites, metrics):
            _print_table(_global_table(sites, group))
        return

    _print_table(_comparison_table(sites, metrics, models, initial))
    for text in (*_describe_start(sites, initial), *_describe_verdicts(sites, watched, initial)):
        click.echo(wrap(escape_unprintable(text), indent=2, width=_WIDTH))


def _group_columns(sites: Mapping[str, SiteResult], metrics: list[MetricSpec]) -> Iterator[list[MetricSpec]]:
    """Yield the metrics in groups that fit into one table, beside the sites' names and samples."""
    name_width = min(max(map(len, ("site", *sites))), _MAX_NAME_WIDTH)
    room = _WIDTH - name_width - _SAMPLES_WIDTH - 2 * _COLUMN_GAP

    group: list[MetricSpec] = []
    width = 0
    for metric in metrics:
        values = [_format_value(metric, site.global_model) for site in sites.values()]
        column_width = max(map(len, (metric.name, *values))) + _COLUMN_GAP
        if group and width + column_width > room:
            yield group
            group = []
            width = 0
        group.append(metric)
        width += column_width
    yield group


def _global_table(sites: Mapping[str, SiteResult], metrics: list[MetricSpec]) -> Table:
    headings = ("samples", *(metric.name.replace("_", " ") for metric in metrics))
    result = table("site", *headings, right=headings)
    for name, site in sites.items():
        values = [_format_value(metric, site.global_model) for metric in metrics]
        result.add_row(Text(name), _format_samples(site), *values)
    return result


def _comparison_table(
    sites: Mapping[str, SiteResult], metrics: list[MetricSpec], models: list[ModelName], initial: str | None
) -> Table:
    labels = [label_model(model, initial) for model in models]
    result = table("site", "samples", "metric", *labels, right=("samples", *labels))
    for name, site in sites.items():
        first_cells = [Text(name), Text(_format_samples(site))]
        for metric in metrics:
            values = [_format_value(metric, models_of(site)[model]) for model in models]
            result.add_row(*first_cells, Text(metric.name.replace("_", " ")), *values)
            first_cells = [Text(), Text()]
    return result


def _print_table(result: Table) -> None:
    """Print a table in which only the names are folded."""
    for column in result.columns:
        column.no_wrap = column.justify == "right"
    console().print(result, width=_WIDTH)


def _format_samples(site: SiteResult) -> str:
    return "-" if site.global_model is None else str(site.global_model.samples)


def _format_value(metric: MetricSpec, metrics: Metrics | None) -> str:
    value = None if metrics is None else metric.get_value(metrics)
    return "-" if value is None else f"{value:.4f}"


def _describe_start(sites: Mapping[str, SiteResult], initial: str | None) -> Iterator[str]:
    if any(site.alone is not None for site in sites.values()):
        yield from describe_start(initial)


def _describe_verdicts(sites: Mapping[str, SiteResult], watched: MetricSpec, initial: str | None) -> Iterator[str]:
    tested = choose_tested_metric(list(sites.values()), watched)
    verdicts = {name: compare_models(site, tested) for name, site in sites.items()}
    dependent = [name for name, site in sites.items() if site.has_few_persons]
    return describe_verdicts(verdicts, tested, dependent=dependent, initial=initial)


def describe_results(
    study: Study, result: SimulationResult, sites: Mapping[str, SiteResult], watched: MetricSpec
) -> dict[str, object]:
    """Return the content of ``--json``."""
    reported = next(iter(result.events.values())).metric_names
    has_loss = not reported or LOSS.name in reported  # otherwise it is a substitute
    tested = choose_tested_metric(list(sites.values()), watched)

    curves = {}
    for strategy, curve in result.curves.items():
        curves[strategy] = {number: _flatten(metrics, has_loss=has_loss) for number, (metrics, _) in curve.items()}

    rows = []
    for name, site in sites.items():
        models: dict[str, object] = {
            model: _flatten(metrics, has_loss=has_loss) for model, metrics in models_of(site).items()
        }
        gains = name_pairs(compare_models(site, tested))
        rows.append({"name": name, **models, "gains": gains})

    return {
        "study": study.name,
        "rounds": result.last_round,
        "metric": watched.name,
        "tested_metric": None if tested is None else tested.name,
        "curves": curves,
        "sites": rows,
        "epsilon": result.epsilon or None,
        "notes": list(_describe_start(sites, study.initial)),
    }


def _flatten(metrics: Metrics | None, *, has_loss: bool) -> dict[str, float] | None:
    if metrics is None or not metrics.samples:
        return None

    values = {name: metrics.own[name] for name in without_internal_metrics(metrics.own)}
    for name, better in BUILTIN_METRICS.items():
        value = MetricSpec(name=name, better=better).get_value(metrics)
        if value is not None:
            values[name] = value
    if not has_loss:
        del values[LOSS.name]
    return values | {"samples": metrics.samples}
