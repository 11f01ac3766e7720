"""``p2pfl-node study show``: the review of a study."""

import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_argument, config_option, with_config
from appliance.cli.shared.rendering import console, details_grid
from appliance.cli.shared.site_results import print_site_results
from appliance.cli.shared.summary_output import print_best_model
from appliance.cli.study.code import review_changed_code, review_code
from appliance.cli.study.site_failures import print_failures, warn_of_never_trained
from appliance.cli.study.site_review import review_site
from appliance.common.wrapping import WIDTH, format_warning
from appliance.config.config import Config, load
from appliance.consent.approvals import Approvals
from appliance.node.status.formatting import (
    describe_command,
    describe_result,
    describe_study,
)
from appliance.protocol.metrics import MetricSpec
from appliance.sdk import approval
from appliance.sdk.amendments import find_decision_subject
from appliance.sdk.client import NodeApi
from appliance.sdk.review.builder import build_review
from appliance.sdk.review.findings import LocalFindings
from appliance.sdk.views.review import UNUSUAL_HEADING, ReviewCommand, ReviewSection, StudyReview, Topic
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.tables.column_mapping import ColumnMapping

_HEADING_WIDTH = 15
_SUMMARY_HEADING_WIDTH = 9
_COLUMN_GAP = 2


@click.command(
    cls=Command,
    short_help="Show a study's settings and requirements.",
    examples={"Review a study before you approve it": "p2pfl-node study show risk"},
)
@config_option
@click.argument("name")
def show(file: Path, name: str) -> None:
    """Show what a study reveals and requires, its best model's result, and all its settings.

    If the study has a pending amendment, the review is about that, and begins with what it changes.
    """
    config = load(file)
    api = NodeApi(config.state)
    current = api.study(name, archived=True)
    details = find_decision_subject(current, config.node)
    review = review_here(details, file, config, api.studies())
    if warning := approval.record_review(api, name, details):
        click.echo(format_warning(warning), err=True)

    view = current.view
    console().print(Text(f"{name} {describe_study(view)}"))
    if review.decision:
        console().print(Text(review.decision))
    warn_of_never_trained(view)
    print_failures(view, config.node)
    if review.changes:
        print_topics(review.changes)
        click.echo("\n".join(["", *review_changed_code(api, details, Approvals.of_node(file, config.studies))]))
    print_topics(review.summary)
    _print_next_steps(review, view)
    for section in review.sections:
        _print_section(section)
    click.echo()

    if view.best is not None:
        print_best_model(api, view)
        click.echo()
    if view.site_results and view.site_results_version is not None:
        metric = MetricSpec(name=view.watch, better=view.better)
        print_site_results({view.site_results_version: view.site_results}, metric, has_updates=not view.only_judges)
        click.echo()

    if view.personal_epochs:
        click.echo(textwrap.fill(f"Personal epochs: {view.personal_epochs}", width=80))
        click.echo()

    settings = f"# {review.digest}\n{review.settings}"
    indented = textwrap.indent(settings, "  ")
    click.echo(f"An approval applies to exactly these settings:\n\n{indented}", nl=False)


def review_here(details: StudyDetails, file: Path, config: Config, studies: list[StudyDetails]) -> StudyReview:
    """Return a study's review, with what an operator can find out about this site's data and the study's code."""
    code = review_code(details.study, config)
    site = review_site(details, file, config, code.bundle, code_error=code.error, studies=studies)
    readiness = [Topic("columns", site.columns), Topic("warning", site.warnings), Topic("missing here", site.missing)]

    unusual = list(site.unusual)
    if code.has_hidden_text:
        unusual.insert(0, "Its code has text that may mislead a reader; see the risks.")

    location = ""
    validation_location = ""
    identifier = None
    if data := config.data.get(details.study.task.data):
        location = str(data.path or data.source)
        validation_location = str(data.held_out or "")
        identifier = ColumnMapping(data).id
    local = LocalFindings(
        fit=site.fit,
        unusual=unusual,
        identifier=identifier,
        data_location=location,
        validation_location=validation_location,
        risks=code.risks,
        code_files=code.files,
        readiness=readiness,
    )
    return build_review(details, studies, config.node, local)


def _print_next_steps(review: StudyReview, view: StudyView) -> None:
    lines = [*describe_wait(view), *map(_format_command, review.commands)]
    if lines:
        click.echo()
    for line in lines:
        click.echo(line)  # outside the tables, whose cells wrap, so that a command can be copied


def print_topics(topics: Iterable[Topic]) -> None:
    """Print topics whose texts are escaped, as a review's summary."""
    console().print(_render_rows(topics, _SUMMARY_HEADING_WIDTH))


def _print_section(section: ReviewSection) -> None:
    console().print("", Text(section.title, style="bold"), _render_rows(section.topics, _HEADING_WIDTH), sep="\n")


def _render_rows(topics: Iterable[Topic], heading_width: int) -> Table:
    width = WIDTH - heading_width - _COLUMN_GAP
    grid = details_grid()
    for topic in topics:
        wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
        is_wrapped = any(len(text) > width for text in topic.texts)
        if (is_wrapped or topic.heading == UNUSUAL_HEADING) and len(topic.texts) > 1:
            wrapper.initial_indent = "- "
            wrapper.subsequent_indent = "  "

        lines = "\n".join(wrapper.fill(text) for text in topic.texts)
        heading = Text(topic.heading.ljust(heading_width))
        if topic.heading == UNUSUAL_HEADING:
            heading = Text(topic.heading.upper(), style="bold not dim red")
        grid.add_row(heading, Text(lines))  # a Text is not interpreted as markup
    return grid


def _format_command(command: ReviewCommand) -> str:
    text = f"{command.purpose}:\n  {command.command}{config_argument()}"
    if command.options:
        text += f" \\\n    {command.options}"
    return text


def describe_wait(view: StudyView) -> Iterator[str]:
    """Yield the command that ends a study's pause or its wait for another study."""
    lacks_approvals = view.lacks > 0
    if view.command and not lacks_approvals:
        yield with_config(describe_command(view))
    if view.has_result:
        yield with_config(describe_result(view))
