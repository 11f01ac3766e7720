"""The part of ``p2pfl-node simulate`` that prints and plots the result of training."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from appliance.cli.jobs.trainer_links import require_trusted_output
from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.rendering import console, table
from appliance.cli.shared.run_warnings import OVERLAP_WARNING, describe_removed, unaccounted_warning
from appliance.cli.simulation_job import Curve, SimulationResult
from appliance.common.text_sanitizing import escape_unprintable
from appliance.local.experiment.plots import draw_all
from appliance.local.experiment.result import Chart, Line
from appliance.local.simulation.events import Events
from appliance.node.status.formatting import select_metric
from appliance.protocol.metric_noise import MARGIN_NOTE, Margins, format_interval
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.protocol.settings import StrategyName
from appliance.protocol.study import Study


def print_result(study: Study, result: SimulationResult, names: Sequence[str], plots: Path | None) -> None:
    """``names`` are the sites' names in the output."""
    curves = result.curves
    events = result.events
    gains = result.gains
    sites = len(result.names)
    metric = select_metric([*next(iter(curves.values())).values()][-1][0], study.rounds.monitored_metric)
    metric_name = escape_unprintable(metric.name.replace("_", " "))
    click.echo(f"{study.name} on {sites} site{'s' * (sites != 1)}: {metric_name} on all validation samples")
    _print_curves(curves, metric)
    site_names = dict(zip(result.names, names, strict=True))
    for name, strategy_events in events.items():
        for text in _describe_events(strategy_events, site_names):
            _print_note(f"{name}: {text}" if len(events) > 1 else text)
    _print_site_findings(study, list(events.values()), site_names)
    if gains:
        trainers = [site_names[site] for site in result.personalizing]
        click.echo(f"\nBenefit of federation per site: {metric_name} on its own validation set")
        if len(curves) > 1:
            click.echo(f"The global model is that of {list(curves)[-1]}, the last --strategy.")
        console().print(_gains_table(trainers, gains, metric))
        for site, (gain, _) in zip(trainers, gains, strict=True):
            if gain.why and gain.alone is not None:
                _print_note(f"{site}: the global model predicts: {gain.why}")
    for site, name in site_names.items():
        if gains is not None and study.trains_at(site) and site not in result.personalizing:
            _print_note(f"{name}: no local model to compare with, because trainer.personalization is off")
    if plots is not None:
        _write_plots(study, sites, curves, plots, metric)


def _print_note(text: str) -> None:
    click.echo(textwrap.fill(escape_unprintable(text), 80, subsequent_indent="  "))


def _print_site_findings(study: Study, runs: Sequence[Events], site_names: Mapping[str, str]) -> None:
    """Print what concerns the sites' data and programs, once for all strategies."""
    for site, name in site_names.items():
        if samples := runs[0].removed_samples.get(site):
            _print_note(f"{name}: {describe_removed(samples)}")
    if runs[0].may_overlap:
        click.echo(format_warning(OVERLAP_WARNING), err=True)

    reported = [epsilon for events in runs for epsilon in events.unaccounted.values()]
    if reported and study.privacy.epsilon is not None:
        click.echo(format_warning(unaccounted_warning(min(reported), study.privacy.epsilon)), err=True)


def _describe_events(events: Events, site_names: Mapping[str, str]) -> Iterator[str]:
    for site, name in site_names.items():
        if rounds := events.limited.get(site):
            numbers = ", ".join(map(str, rounds))
            yield f"Scaled down the oversized update of {name} in round{'s' * (len(rounds) > 1)} {numbers}"
        if reason := events.rejected.get(site):
            yield f"Rejected the update of {name}: {reason}"
        if evidence := events.outliers.get(site):
            yield f"The metrics of {name} stand apart: {evidence}"
    for text in events.rollbacks:
        yield f"Rolled back {text}"
    if events.best_round is not None:
        yield f"Stopped early (rounds.patience). The best model is that of round {events.best_round}."
    if events.pause:
        yield f"Paused {events.pause}"


def _print_curves(curves: Mapping[StrategyName, Curve], metric: MetricSpec) -> None:
    result = table("after round", *curves, right=("after round", *curves))
    for round_number in sorted(set[int]().union(*curves.values())):
        values = (
            _format_metric(metric, *each[round_number]) if round_number in each else "" for each in curves.values()
        )
        result.add_row(str(round_number), *values)
    console().print(result)
    if any(margins for curve in curves.values() for _, margins in curve.values()):
        click.echo(f"{MARGIN_NOTE}\nA site reports no metrics if it has too few validation samples for this noise.")


def _gains_table(names: Sequence[str], gains: Sequence[tuple[Gain, int]], metric: MetricSpec) -> Table:
    headings = ("samples", "local only", "global", "personalized", "loss reduction")
    result = table("site", *headings, right=headings)
    for name, (gain, samples) in zip(names, gains, strict=True):
        scores = [
            "" if metrics is None else _format_metric(metric, metrics)
            for metrics in (gain.alone, gain.together, gain.own)
        ]
        loss_reduction = gain.why if gain.alone is None else f"{gain.saved:+.3f} ± {gain.error:.3f}"
        result.add_row(Text(name), str(samples), *scores, Text(loss_reduction))
    return result


def _format_metric(metric: MetricSpec, metrics: Metrics, margins: Margins | None = None) -> str:
    value = metric.get_value(metrics) if metrics.samples else None
    if value is not None and margins and metric.name in margins:
        return format_interval(value, margins[metric.name])
    return "-" if value is None else f"{value:.4f}"


def _chart_series(name: str, curve: Curve, metric: MetricSpec) -> Line:
    """Return a strategy's chart series, skipping rounds that lack this metric."""
    values = {
        round_number: value
        for round_number, (metrics, _) in curve.items()
        if metrics.samples and (value := metric.get_value(metrics)) is not None
    }
    return Line(name, list(values), list(values.values()))


def _write_plots(
    study: Study, sites: int, curves: Mapping[StrategyName, Curve], folder: Path, metric: MetricSpec
) -> None:
    lines = [_chart_series(name, curve, metric) for name, curve in curves.items()]
    title = f"{study.name} on {sites} simulated site{'s' * (sites != 1)}"
    results = (result for curve in curves.values() for result in curve.values())
    if margin := max((margins.get(metric.name, 0.0) for metrics, margins in results if metrics.samples), default=0.0):
        title += f", with DP noise of up to ± {margin:.2g}"
    chart = Chart(name=study.name, title=title, x_label="round", y_label=metric.name.replace("_", " "), lines=lines)
    for suffix in ("png", "svg"):
        require_trusted_output(folder / f"{chart.name}.{suffix}")
    folder.mkdir(parents=True, exist_ok=True)
    for file in draw_all([chart], folder):
        click.echo(str(file))
