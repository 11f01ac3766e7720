"""``p2pfl-node study compare``: ranks studies by a metric, with its intervals and the settings that differ."""

from pathlib import Path

import click
from rich.text import Text

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_option
from appliance.cli.shared.rendering import console, table
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.config.config import load
from appliance.sdk.client import NodeApi
from appliance.sdk.compare.builder import build_comparison, choose_metric, select_studies
from appliance.sdk.compare.differences import Differences, describe_differences, select_differences
from appliance.sdk.compare.rows import ranked_studies
from appliance.sdk.views.comparison import ComparedGroup, ComparedStudy

_BEST_MARK = "*"


@click.command(
    cls=Command,
    short_help="Rank studies by a metric, with intervals.",
    examples={
        "Compare a study with its variants": "p2pfl-node study compare risk",
        "Compare two studies by their loss": "p2pfl-node study compare risk shallow --metric loss",
    },
)
@config_option
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option(
    "--metric",
    metavar="NAME",
    help="Rank by this metric. The default is the first study's monitored one, or AUROC if only that has an interval.",
)
def compare(file: Path, names: tuple[str, ...], metric: str | None) -> None:
    """Rank the best models of several studies, and show the arguments and settings that differ.

    One name stands for that study and its variants. * marks the best value, and the sentence below the table says
    whether the intervals support it. Studies with different validation sets are not ranked against each other.
    """
    api = NodeApi(load(file).state)
    studies = select_studies(names, api.studies(archived=True, proposed=True))
    comparison = build_comparison(studies, api.summary)
    keys = choose_metric(comparison, metric)

    has_several_targets = len(comparison.groups) > 1
    if has_several_targets:
        _print_note("These studies differ in their dataset, label or classes, so they are ranked separately.")
    for group, key in zip(comparison.groups, keys, strict=True):
        if has_several_targets:
            click.echo()
            _print_note(group.title)
        differences = select_differences(comparison.differences, [study.name for study in group.studies])
        _print_table(group, key, differences)
        _print_verdicts(group, key)
    if not comparison.differences:
        _print_note("The studies have the same arguments and settings.")


def _print_table(group: ComparedGroup, key: str | None, differences: Differences) -> None:
    has_several_sets = bool(group.notes)
    headings = ["study", _metric_heading(group, key), "rows"]
    if has_several_sets:
        headings.append("set")
    if differences:
        headings.append("differs by")

    listing = table()
    for heading in headings:
        listing.add_column(Text(heading), overflow="fold", no_wrap=heading in ("rows", "set"))
    for study, ranking in ranked_studies(group, key):
        is_best = ranking is not None and study.name in ranking.best
        cells = [_describe_study(study), _describe_value(study, key, is_best=is_best), study.rows_text]
        if has_several_sets:
            cells.append(study.validation_set)
        if differences:
            cells.append(describe_differences(differences, study.name))
        listing.add_row(*map(Text, cells))
    console().print(listing)


def _metric_heading(group: ComparedGroup, key: str | None) -> str:
    if key is None:
        return "metric"

    label = escape_unprintable(group.metrics[key].label)
    return f"{label} (95 % interval)" if group.has_interval(key) else label


def _describe_study(study: ComparedStudy) -> str:
    return study.name if study.state == "finished" else f"{study.name} ({study.state})"


def _describe_value(study: ComparedStudy, key: str | None, *, is_best: bool) -> str:
    if study.version is None:
        return "no evaluated model"

    text = "-"
    if estimate := study.estimates.get(key or ""):
        text = estimate.text
        if estimate.interval_text:
            text += f" ({estimate.interval_text})"
    if is_best:
        text += f" {_BEST_MARK}"
    if study.scope:
        text += f"\n{study.scope}"
    return text


def _print_verdicts(group: ComparedGroup, key: str | None) -> None:
    notes = list(group.notes)
    rankings = [] if key is None else group.metrics[key].rankings
    for ranking in rankings:
        if ranking.verdict:
            prefix = f"Set {ranking.validation_set}: " if group.notes else ""
            notes += [prefix + ranking.verdict, *ranking.caveats]

    if notes:
        click.echo()
    for note in notes:
        _print_note(note)


def _print_note(text: str) -> None:
    click.echo(wrap(escape_unprintable(text), indent=2, width=80))
