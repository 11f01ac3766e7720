"""``p2pfl-node study list``."""

import textwrap
from pathlib import Path

import click
from rich.text import Text

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import PROGRAM, config_option, config_words, with_config
from appliance.cli.shared.rendering import console, table
from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.wrapping import format_warning
from appliance.config.config import load
from appliance.node.status.formatting import (
    describe_absent_sites,
    describe_command,
    describe_result,
    describe_study,
    format_metric_value,
    format_study_metric,
    metric_display_name,
    with_privacy,
)
from appliance.protocol.metrics import LOSS, MetricSpec
from appliance.protocol.stored_texts import is_planned_end
from appliance.sdk.client import NodeApi
from appliance.sdk.compare.differences import describe_differences, find_differences, shorten
from appliance.sdk.compare.variants import find_families
from appliance.sdk.compared_results import fetch_compared_result
from appliance.sdk.comparisons import summarize_validation_sets
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.sdk.views.summary import metric_key

_MAX_VARIANT_LENGTH = 80


@click.command(
    cls=Command, name="list", examples={"See which studies are training, waiting or finished": "p2pfl-node study list"}
)
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/studies.")
def list_(file: Path, *, as_json: bool) -> None:
    """List all studies, each with its best model and its state. Without --json, also this site's archived studies."""
    api = NodeApi(load(file).state)
    if as_json:
        click.echo(api.get("/v1/studies"))
        return

    studies = api.studies(archived=True, proposed=True)
    views = [details.view for details in studies]
    if not views:
        click.echo("no studies yet; start one with p2pfl-node study start FILE")
        return

    families = find_families(studies)
    differences = _describe_variants(families)
    listing = table("study", "best", "metric", "state", right=("best",))
    if differences:
        listing.add_column("variant", overflow="fold")
    for view in views:
        best = "-" if view.best is None else str(view.best.version)
        parts = (_describe_state(view), view.approvals, describe_absent_sites(view))
        state = "; ".join(part for part in parts if part)
        cells = [view.name, best, _format_compared_metric(api, view), state]
        if differences:
            cells.append(differences.get(view.name, ""))
        listing.add_row(*map(Text, cells))
    console().print(listing)

    notes = summarize_validation_sets(studies)
    for view in views:
        notes += [problem.what for problem in view.problems if problem.node]
    for note in notes:
        click.echo(textwrap.fill(note, width=80, subsequent_indent="  ", break_on_hyphens=False))

    # Outside the table, whose cells wrap, so that the commands can be copied.
    _print_commands(views)
    _print_compare_command(families)


def _print_compare_command(families: list[list[StudyDetails]]) -> None:
    """Print the command that ranks the latest variants of which several have a result."""
    for family in reversed(families):
        evaluated = [details.view.name for details in family if details.view.best is not None]
        if len(evaluated) > 1:
            command = format_command([PROGRAM, "study", "compare", evaluated[-1], *config_words()])
            click.echo(f"\nto rank the variants: {command}")
            return


def _describe_variants(families: list[list[StudyDetails]]) -> dict[str, str]:
    """Return the arguments and settings in which each study differs from its variants, by its name."""
    texts = {}
    for family in families:
        settings = {details.view.name: details.study for details in family}
        differences = find_differences(settings)
        for name in settings:
            if text := describe_differences(differences, name):
                texts[name] = shorten(text, _MAX_VARIANT_LENGTH)
    return texts


def _describe_state(view: StudyView) -> str:
    """Describe a study's state. The reason of a planned end is left to ``study show``."""
    if view.state != "finished" or view.is_archived or view.has_failed:
        return describe_study(view)
    if view.has_result or is_planned_end(view.cause):
        return with_privacy("finished", view.privacy)
    return describe_study(view)


def _format_compared_metric(api: NodeApi, view: StudyView) -> str:
    """Format the best model's monitored metric, or else its loss, and name its sites if they have several roles."""
    try:
        group = fetch_compared_result(api, view)
    except OperatorError as error:  # the other studies can still be listed
        click.echo(format_warning(f"the result of {view.name} is not available: {error}"), err=True)
        return ""
    if group is None:
        return format_study_metric(view)

    for metric in (MetricSpec(name=view.watch, better=view.better), LOSS):
        estimate = group.estimates.get(metric_key(metric.name))
        if estimate is None:
            continue
        value = estimate.text if estimate.noise_margin else format_metric_value(metric, estimate.value, {})
        sites = f"{group.name} sites"
        if estimate.is_site_adjusted:
            sites = f"mean of {len(group.sites) - len(estimate.omitted_sites)} {sites}"
        return f"{metric_display_name(metric.name)}: {value} ({sites})"
    return "withheld"


def _print_commands(views: list[StudyView]) -> None:
    """Print the commands that end the studies' waits, show the last one's result, and remove an archived one."""
    commands = [describe_command(view) for view in views if view.command and not view.is_preempted]
    if views[-1].has_result:
        commands.append(describe_result(views[-1]))
    if commands:
        click.echo()
        click.echo(with_config("\n".join(commands)))

    if any(view.is_archived for view in views):
        click.echo(with_config("\nto remove an archived study from this site: p2pfl-node study delete NAME"))
