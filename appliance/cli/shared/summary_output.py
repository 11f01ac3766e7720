"""Prints the summary of a model's result."""

import textwrap
from collections.abc import Iterable, Sequence

import click
from msgspec.structs import replace

from appliance.cli.shared.options import with_config
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.node.status.formatting import format_percent
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyView
from appliance.sdk.views.summary import Gains, Performance, ResultSummary, SiteGain
from appliance.task_types.registry import task_type

_WIDTH = 79
_GAP = "   "
_HEADING_WIDTH = 11
_MAX_SITES_WIDTH = 24
_NO_VALUE = "-"


def print_best_model(api: NodeApi, view: StudyView) -> None:
    """Print the short summary of a study that has a best model. Without a summary, print a warning and the version."""
    try:
        summary = api.summary(view.name)
        study = api.study(view.name, archived=True).study
    except OperatorError as error:  # the command's exit status is that of the study
        click.echo(format_warning(f"the result's summary is not available: {error}"), err=True)
        if view.best is not None:
            click.echo(f"best model: version {view.best.version}")
        return

    notes = [note for note in summary.notes if note not in view.notes]  # the command prints the study's notes itself
    print_summary(replace(summary, notes=notes), is_complete=False, has_table=is_on_table(study))


def is_on_table(study: Study) -> bool:
    return task_type(study.task).source == "table"


def print_summary(summary: ResultSummary, *, is_complete: bool, has_table: bool = True) -> None:
    """Print the best model's main metrics, with the notes that limit them.

    Args:
        is_complete: also print who trained and evaluated the model, all other metrics, each site's results, and the
            results of internal and external rows together.
        has_table: whether to use the terms of a clinical prediction model, such as rows and internal validation.
    """
    if summary.version is None:
        click.echo("no trained model was evaluated, so none is the best")
        return

    click.echo(_describe_model(summary))
    may_lack_sites = "missing" in summary.participation or not all(part.evaluated for part in summary.sites)
    if is_complete or may_lack_sites:
        for heading, text in summary.participation.items():
            _print_wrapped(text, first_indent=heading.ljust(_HEADING_WIDTH))

    metrics = list(summary.metrics) if is_complete else summary.main_metrics
    separate = summary.groups[:-1]
    _print_groups(summary, separate or summary.groups, metrics, has_table=has_table)
    lacks_main_metric = not any(set(metrics[:1]) & group.estimates.keys() for group in separate)
    if separate and (is_complete or lacks_main_metric):
        _print_groups(summary, summary.groups[-1:], metrics, has_table=has_table)
    if is_complete and any(site.estimates for site in summary.by_site):
        _print_sites(summary, has_table=has_table)

    _print_notes(summary, is_complete=is_complete)
    if summary.gains is not None and is_complete:
        _print_gains(summary.gains)
    elif summary.gains is not None:
        click.echo("who gains over training alone is added to the result as each site finishes")
    if not is_complete:
        click.echo(with_config(f"all figures and their limits: p2pfl-node study result {summary.study}"))


def format_training_rows(rows: int, view: StudyView) -> str:
    """Format a count that sites have reported, and say if it is not exact."""
    if view.has_noisy_metrics:
        return f"about {rows:,} (with noise)"
    return f"{rows:,}"


def print_site_weights(view: StudyView) -> None:
    """Print the training rows that each site has reported, and the resulting weights, if the study shares them."""
    rows = []
    for site, result in view.site_results.items():
        if result.samples:
            rows.append([site, format_training_rows(result.samples, view), format_percent(result.share)])

    if rows and not view.only_judges:
        _print_table([["Site", "Training rows", "Weight"], *rows])


def _print_notes(summary: ResultSummary, *, is_complete: bool) -> None:
    omitted = set(summary.method_notes)
    if not is_complete:
        omitted.update(summary.detail_notes)
    notes = [note for note in summary.notes if note not in omitted]

    if notes and is_complete:
        click.echo()
    for note in notes:
        _print_wrapped(note, first_indent="- ")


def _describe_model(summary: ResultSummary) -> str:
    if summary.source_study is not None and summary.source_version is not None:
        return f"evaluated model: version {summary.source_version} of {summary.source_study}"

    so_far = "" if summary.is_final else " so far"
    origin = ", the model that the study started from" if summary.version == 0 else ""
    return f"best model{so_far}: version {summary.version}{origin}"


def _print_wrapped(text: str, first_indent: str) -> None:
    indent = " " * len(first_indent)
    wrapper = textwrap.TextWrapper(_WIDTH, first_indent, indent, break_on_hyphens=False)
    click.echo(wrapper.fill(escape_unprintable(text)))


def _print_groups(
    summary: ResultSummary, groups: Sequence[Performance], metrics: Iterable[str], *, has_table: bool
) -> None:
    """Print a column for each group, and a row for each metric."""
    has_intervals = any(estimate.method for group in groups for estimate in group.estimates.values())
    corner = "(95 % interval)" if has_intervals else ""
    rows = [
        [corner, *(_format_heading(summary, group, has_table=has_table) for group in groups)],
        ["Sites", *map(_format_sites, groups)],
        ["Rows" if has_table else "Samples", *(group.rows_text for group in groups)],
    ]
    if any(group.events is not None for group in groups):
        label = f"Events ({summary.event})" if summary.event else "Events"
        rows.append([label, *map(_format_events, groups)])
    if summary.threshold is not None:
        rows.append(["Threshold", *(f"{summary.threshold:g}" for _ in groups)])

    for metric in metrics:
        if not any(metric in group.estimates for group in groups):
            continue
        rows.append([summary.metrics[metric], *(_format_estimate(group, metric) for group in groups)])

        adjustments = [_format_adjustment(group, metric) for group in groups]
        if any(adjustments):
            rows.append(["", *adjustments])
    _print_table(rows)


def _print_sites(summary: ResultSummary, *, has_table: bool) -> None:
    """Print a row for each site, with the interval of the first metric and the value of the second."""
    first, *others = summary.main_metrics
    second = others[:1]
    has_events = any(site.events is not None for site in summary.by_site)

    headings = ["Site", "Rows" if has_table else "Samples"]
    if has_events:
        headings.append("Events")
    headings += [summary.metrics[metric] for metric in (first, *second)]

    rows = [headings]
    for site in sorted(summary.by_site, key=lambda site: site.role != "internal"):
        name = f"{site.name} (external)" if site.role == "external" else site.name
        cells = [name, site.rows_text]
        if has_events:
            cells.append(_format_events(site))
        cells.append(_format_estimate(site, first))
        cells += [_format_estimate(site, metric, with_interval=False) for metric in second]
        rows.append(cells)
    _print_table(rows)


def _print_gains(gains: Gains) -> None:
    """Print each site's models side by side, and then the sites without figures."""
    rows = [row for site in gains.sites for row in _gain_rows(gains, site)]
    if rows:
        _print_table([["Who gains", "", *gains.models.values()], *rows])
    else:
        click.echo("\nWho gains")

    for site in gains.sites:
        if site.state_text:
            _print_wrapped(site.state_text, first_indent=f"{site.site}: ")
    click.echo()
    for note in gains.notes:
        _print_wrapped(note, first_indent="- ")


def _gain_rows(gains: Gains, site: SiteGain) -> list[list[str]]:
    """Return a row for each metric, and one for its intervals. The first column names the site and its samples."""
    rows = []
    for metric, label in gains.metrics.items():
        estimates = [site.estimates.get(model, {}).get(metric) for model in gains.models]
        if any(estimates):
            rows.append(["", label, *(each.text if each else _NO_VALUE for each in estimates)])
        intervals = [each.interval_text if each else "" for each in estimates]
        if any(intervals):
            rows.append(["", "", *intervals])

    if site.state != "done":
        return rows
    for index, text in enumerate([site.site, f"{site.samples:,} samples"]):
        if index == len(rows):
            rows.append([""] * (2 + len(gains.models)))
        rows[index][0] = text
    return rows


def _print_table(rows: Sequence[Sequence[str]]) -> None:
    escaped = [[escape_unprintable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*escaped, strict=True)]
    click.echo()
    for row in escaped:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        click.echo(_GAP.join(cells).rstrip())


def _format_heading(summary: ResultSummary, group: Performance, *, has_table: bool) -> str:
    """Return a group's name. Internal rows have selected the model, unless an evaluation has new rows."""
    if group.role != "internal":
        return group.name
    if summary.source_study is None:
        return f"{group.name} (optimistic)" if has_table else "validation"
    return f"{group.name} (may be optimistic)"


def _format_sites(group: Performance) -> str:
    """Return the names of a group's sites, or their number if the names would not fit."""
    names = format_names(group.sites) if group.sites else ""
    if len(group.sites) == 1 or len(names) <= _MAX_SITES_WIDTH:
        return names
    return f"{len(group.sites)} sites"


def _format_adjustment(group: Performance, metric: str) -> str:
    """Return over how many sites an estimate is a mean; empty if it describes the pooled rows."""
    estimate = group.estimates.get(metric)
    if estimate is None or not estimate.is_site_adjusted:
        return ""
    if not estimate.omitted_sites:
        return f"mean of {len(group.sites)} sites"
    covered = len(group.sites) - len(estimate.omitted_sites)
    return f"mean of {covered} of {len(group.sites)} sites"


def _format_events(result: Performance) -> str:
    return _NO_VALUE if result.events is None else f"{result.events:,}"


def _format_estimate(result: Performance, metric: str, *, with_interval: bool = True) -> str:
    estimate = result.estimates.get(metric)
    if result.is_withheld:
        return "withheld"
    if estimate is None:
        return _NO_VALUE
    if estimate.interval_text and with_interval:
        return f"{estimate.text} ({estimate.interval_text})"
    return estimate.text
