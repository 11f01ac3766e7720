"""The part of ``p2pfl-node simulate`` that prints and plots the result of training."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from appliance.aggregation.share_comparison import ADVICE
from appliance.cli.shared.rendering import console, table
from appliance.cli.simulate.comparison import print_sites
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.demo.experiment.plots import draw_all
from appliance.demo.experiment.result import Chart, Line
from appliance.node.status.data_warnings import LABEL_ADVICE, describe_inverted_auroc
from appliance.node.status.formatting import select_metric
from appliance.protocol.guarantee import format_epsilon
from appliance.protocol.metric_noise import MARGIN_NOTE, Margins, format_interval
from appliance.protocol.metrics import (
    ACCURACY,
    AUROC,
    BUILTIN_METRICS,
    LOSS,
    REGRESSION_METRICS,
    REPORTED_PROPORTIONS,
    MetricSpec,
    describe_deterioration,
    find_reported_metric,
    without_internal_metrics,
)
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.protocol.settings import StrategyName
from appliance.protocol.study import Study
from appliance.readiness.run_warnings import OVERLAP_WARNING, describe_removed, unaccounted_warning
from appliance.simulation.events import Events
from appliance.simulation.jobs.training_job import Curve, SimulationResult
from appliance.task_types.registry import task_type
from appliance.task_types.script import Script
from appliance.trainer_jobs.trainer_links import require_trusted_output

_METRICS_WIDTH = 66
"""What the column of the rounds leaves of a line."""
_VALUE_WIDTH = 9
_COLUMN_GAP = 3


def print_result(study: Study, result: SimulationResult, names: Sequence[str], plots: Path | None) -> None:
    """Print the learning curves, the events and the sites' gains, and write plots to ``plots`` unless it is None.

    ``names`` are the sites' names in the output, in the order of ``result.names``.
    """
    first_curve = next(iter(result.curves.values()))
    reported = _reported_names(result)
    watched = find_reported_metric(study.rounds.monitored_metric, reported)
    metric = choose_main_metric(study, result)
    has_metrics = any(metrics.samples for metrics, _ in first_curve.values())
    is_without_metrics = isinstance(task_type(study.task), Script) and not has_metrics and not reported

    sites = len(result.names)
    noun = "site" if sites == 1 else "sites"
    rows = "the evaluated rows" if study.rounds.uses_unseen_rows else "all validation samples"
    if study.is_private_script:
        spent = f"epsilon {format_epsilon(result.epsilon)} of {study.privacy.epsilon:g}"
        _print_note(f"{study.name} on {sites} {noun}: finished round {max(first_curve)}, and spent {spent}")
    elif is_without_metrics:
        _print_note(f"{study.name} on {sites} {noun}: finished round {max(first_curve)}; the script reports no metrics")
    elif task_type(study.task).runs_program and len(result.curves) == 1:
        click.echo(f"{study.name} on {sites} {noun}: the program's metrics, averaged over {rows}")
        for metrics in _table_columns(first_curve, metric, has_loss=not reported or LOSS.name in reported):
            _print_curves({_metric_name(each): (first_curve, each) for each in metrics})
    else:
        click.echo(f"{study.name} on {sites} {noun}: {_metric_name(metric)} on {rows}")
        _print_curves({strategy: (curve, metric) for strategy, curve in result.curves.items()})

    site_names = dict(zip(result.names, names, strict=True))
    for strategy, events in result.events.items():
        prefix = f"{strategy}: " if len(result.events) > 1 else ""
        for text in _describe_events(events, site_names):
            _print_note(prefix + text)
        if watched is not None and (text := _describe_deterioration(study, result.curves[strategy], metric)):
            _print_note(prefix + text)
    _print_site_findings(study, list(result.events.values()), site_names, has_metrics=not is_without_metrics)
    _print_gains(study, result, site_names, metric)
    if task_type(study.task).runs_program:
        heading = f"Each site's results on its own validation set, after round {result.last_round}"
        if len(result.curves) > 1:
            heading += f" of {list(result.curves)[-1]}"
        print_sites(dict(zip(names, result.sites, strict=True)), metric, heading, initial=study.initial)

    if plots is not None and is_without_metrics:
        click.echo(format_warning("--plots: without metrics, there are no learning curves to write"), err=True)
    elif plots is not None:
        _write_plots(study, sites, result.curves, folder=plots, metric=metric)


def choose_main_metric(study: Study, result: SimulationResult) -> MetricSpec:
    """Return the monitored metric, or else one that the sites have reported."""
    if study.is_private_script:  # only the sites have metrics
        own_results = [site.global_model for site in result.sites if site.global_model is not None]
        return select_metric(own_results[0], LOSS) if own_results else LOSS

    first_curve = next(iter(result.curves.values()))
    final_metrics, _ = list(first_curve.values())[-1]
    watched = find_reported_metric(study.rounds.monitored_metric, _reported_names(result))
    return suggest_watch(study, result) or select_metric(final_metrics, watched or LOSS)


def print_notices(result: SimulationResult, names: Sequence[str]) -> None:
    """Print each notice of the sites' programs once, with the sites that have it."""
    sites_by_text: dict[str, list[str]] = {}
    for site, name in zip(result.names, names, strict=True):
        texts = [text for events in result.events.values() for text in events.notices.get(site, ())]
        for text in dict.fromkeys(texts):
            sites_by_text.setdefault(text, []).append(name)

    if sites_by_text:
        click.echo(err=True)
    for text, sites in sites_by_text.items():
        click.echo(format_warning(escape_unprintable(f"{', '.join(sites)}: {text}.")), err=True)


def suggest_watch(study: Study, result: SimulationResult) -> MetricSpec | None:
    """Return the script's first metric if a cluster needs another ``rounds.watch``. Its direction may be a guess."""
    reported = _reported_names(result)
    if find_reported_metric(study.rounds.monitored_metric, reported):
        return None
    name = REPORTED_PROPORTIONS.get(reported[0], reported[0])
    return MetricSpec(name=name, better=(BUILTIN_METRICS | REGRESSION_METRICS).get(name, "higher"))


def _reported_names(result: SimulationResult) -> list[str]:
    return next(iter(result.events.values())).metric_names


def _describe_deterioration(study: Study, curve: Curve, metric: MetricSpec) -> str:
    if not task_type(study.task).runs_program or study.privacy.epsilon is not None:
        return ""
    initial, _ = curve[min(curve)]
    last, _ = curve[max(curve)]
    return describe_deterioration(metric, initial, last) if initial.samples and last.samples else ""


def _metric_name(metric: MetricSpec) -> str:
    return escape_unprintable(metric.name.replace("_", " "))


def _print_gains(study: Study, result: SimulationResult, site_names: Mapping[str, str], metric: MetricSpec) -> None:
    gains = result.gains
    if gains is None:
        return

    if gains:
        trainers = [site_names[site] for site in result.personalizing]
        click.echo(f"\nBenefit of federation per site: {_metric_name(metric)} on its own validation set")
        if len(result.curves) > 1:
            last_strategy = list(result.curves)[-1]
            click.echo(f"The global model is that of {last_strategy}, the last --strategy.")
        console().print(_gains_table(trainers, gains, metric))
        for name, (gain, _) in zip(trainers, gains, strict=True):
            has_local_model = gain.alone is not None
            no_ensemble_reason = gain.why
            if has_local_model and no_ensemble_reason:
                _print_note(f"{name}: the global model predicts: {no_ensemble_reason}")

    for site, name in site_names.items():
        if study.trains_at(site) and site not in result.personalizing:
            _print_note(f"{name}: no local model to compare with, because trainer.personalization is off")


def _print_note(text: str) -> None:
    click.echo(textwrap.fill(escape_unprintable(text), width=80, subsequent_indent="  "))


def _print_site_findings(
    study: Study, runs: Sequence[Events], site_names: Mapping[str, str], *, has_metrics: bool
) -> None:
    """Print what concerns the sites' data and programs, once for all strategies."""
    for site, name in site_names.items():
        if samples := runs[0].removed_samples.get(site):
            _print_note(f"{name}: {describe_removed(samples)}")
        for text in runs[0].row_notes.get(site, ()):
            _print_note(f"{name}: {text}")
        for finding in runs[0].shares.get(site, ()):
            click.echo(format_warning(f"{name}: {finding}; {ADVICE}"), err=True)
        if site in runs[0].inverted:
            finding = describe_inverted_auroc(runs[0].inverted[site])
            click.echo(format_warning(f"{name}: {finding}; {LABEL_ADVICE}"), err=True)
    withholding = [name for site, name in site_names.items() if site in runs[0].withholding]
    if withholding and has_metrics:
        names = ", ".join(withholding)
        _print_note(f"These figures include {names}, which a cluster would leave out for too few samples or persons.")
    if runs[0].may_overlap and has_metrics:
        click.echo(format_warning(OVERLAP_WARNING), err=True)

    reported_epsilons: list[float] = []
    for events in runs:
        reported_epsilons.extend(events.unaccounted.values())
    if reported_epsilons and study.privacy.epsilon is not None:
        warning = unaccounted_warning(min(reported_epsilons), study.privacy.epsilon)
        click.echo(format_warning(warning), err=True)


def _list_rounds(rounds: Sequence[int]) -> str:
    noun = "rounds" if len(rounds) > 1 else "round"
    numbers = ", ".join(map(str, rounds))
    return f"{noun} {numbers}"


def _describe_events(events: Events, site_names: Mapping[str, str]) -> Iterator[str]:
    for site, name in site_names.items():
        if rounds := events.stepless.get(site):
            yield (
                f"{name} was absent from {_list_rounds(rounds)}, and from the metrics of the model before each: "
                f"{events.stepless_causes[site]}."
            )
        if rounds := events.limited.get(site):
            yield f"Scaled down the update of {name} in {_list_rounds(rounds)} (aggregation.norm_limit)"
        if rounds := events.large.get(site):
            yield (
                f"The update of {name} was far larger than the others in {_list_rounds(rounds)}. Either its data "
                "differs, or it has a fault. It counted in full."
            )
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
        yield "If the metric may worsen for a while, aggregation.most_drop = 1 turns off its rollbacks."


def _table_columns(curve: Curve, monitored: MetricSpec, *, has_loss: bool) -> Iterator[list[MetricSpec]]:
    """Yield all metrics of a curve, the monitored one first, in groups that fit into one table."""
    names = [monitored.name, LOSS.name] if has_loss else [monitored.name]
    for metrics, _ in curve.values():
        if metrics.has_accuracy:
            names.append(ACCURACY.name)
        if metrics.auroc is not None:
            names.append(AUROC.name)
        names += without_internal_metrics(metrics.own)

    columns: list[MetricSpec] = []
    width = 0
    for name in dict.fromkeys(names):
        column_width = max(len(name), _VALUE_WIDTH) + _COLUMN_GAP
        if columns and width + column_width > _METRICS_WIDTH:
            yield columns
            columns = []
            width = 0
        columns.append(MetricSpec(name=name, better=monitored.better))  # a table has no use for the direction
        width += column_width
    yield columns


def _print_curves(curves: Mapping[str, tuple[Curve, MetricSpec]]) -> None:
    """Print a table with a row for each round, and a column for each heading in ``curves``."""
    round_numbers: set[int] = set()
    for curve, _ in curves.values():
        round_numbers.update(curve)

    headings = ("after round", *curves)
    result = table(*headings, right=headings)
    has_margins = False
    for round_number in sorted(round_numbers):
        cells = []
        for curve, metric in curves.values():
            if round_number not in curve:
                cells.append("")
                continue
            metrics, margins = curve[round_number]
            cells.append(_format_metric(metric, metrics, margins))
            if margins:
                has_margins = True
        result.add_row(str(round_number), *cells)

    console().print(result)
    if has_margins:
        click.echo(f"{MARGIN_NOTE}\nA site reports no metrics if it has too few validation samples for this noise.")


def _gains_table(names: Sequence[str], gains: Sequence[tuple[Gain, int]], metric: MetricSpec) -> Table:
    headings = ("samples", "local only", "global", "personalized", "loss reduction")
    result = table("site", *headings, right=headings)
    for name, (gain, samples) in zip(names, gains, strict=True):
        scores = []
        for metrics in (gain.alone, gain.together, gain.own):
            score = "" if metrics is None else _format_metric(metric, metrics)
            scores.append(score)
        if gain.alone is None:  # the cell then explains why the site has no local model
            loss_reduction = gain.why
        else:
            loss_reduction = f"{gain.saved:+.3f} ± {gain.error:.3f}"
        result.add_row(Text(name), str(samples), *scores, Text(loss_reduction))
    return result


def _format_metric(metric: MetricSpec, metrics: Metrics, margins: Margins | None = None) -> str:
    value = metric.get_value(metrics) if metrics.samples else None
    if value is None:
        return "-"
    if margins and metric.name in margins:
        return format_interval(value, margins[metric.name])
    return f"{value:.4f}"


def _chart_series(name: str, curve: Curve, metric: MetricSpec) -> Line:
    """Return a strategy's chart series, skipping rounds that lack this metric."""
    values = {}
    for round_number, (metrics, _) in curve.items():
        value = metric.get_value(metrics) if metrics.samples else None
        if value is not None:
            values[round_number] = value
    return Line(label=name, x=list(values), y=list(values.values()))


def _largest_margin(curves: Mapping[StrategyName, Curve], metric: MetricSpec) -> float:
    """Return the metric's largest noise margin in any round of any strategy; 0 if there is no noise."""
    values = []
    for curve in curves.values():
        for metrics, margins in curve.values():
            if metrics.samples:
                values.append(margins.get(metric.name, 0.0))
    return max(values, default=0.0)


def _write_plots(
    study: Study, sites: int, curves: Mapping[StrategyName, Curve], folder: Path, metric: MetricSpec
) -> None:
    lines = [_chart_series(name, curve, metric) for name, curve in curves.items()]
    noun = "site" if sites == 1 else "sites"
    title = f"{study.name} on {sites} simulated {noun}"
    if margin := _largest_margin(curves, metric):
        title += f", with DP noise of up to ± {margin:.2g}"
    chart = Chart(name=study.name, title=title, x_label="round", y_label=metric.name.replace("_", " "), lines=lines)

    for suffix in ("png", "svg"):
        require_trusted_output(folder / f"{chart.name}.{suffix}")
    folder.mkdir(parents=True, exist_ok=True)
    for file in draw_all([chart], folder):
        click.echo(str(file))
