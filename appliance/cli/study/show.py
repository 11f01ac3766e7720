"""``p2pfl-node study show``: the review of a study."""

import textwrap
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.runner import run_job
from appliance.cli.shared import disclosure
from appliance.cli.shared.analysis_disclosure import disclosure_sections
from appliance.cli.shared.cohort_disclosure import cohort_sections
from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.options import config_argument, config_option, with_config
from appliance.cli.shared.rendering import console, details_grid
from appliance.cli.shared.site_results import print_site_results
from appliance.cli.shared.summary_output import print_best_model
from appliance.cli.study.code import read_command, review_code
from appliance.cli.study.review_job import Readiness, ReviewJob
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, short_digest
from appliance.common.invisible_characters import escape_invisible
from appliance.config.approvals import Approvals
from appliance.config.config import Config, load
from appliance.config.key_notices import find_key_notices
from appliance.config.privacy_limit import describe_exemption, find_budget_conflict
from appliance.config.study_file import render_study
from appliance.node.status.formatting import (
    describe_command,
    describe_result,
    describe_study,
    pause_command,
)
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.settings import MIN_UPDATES
from appliance.protocol.study import Study
from appliance.sdk import approval
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails, StudyView

_EXCHANGE_TEXTS = {
    "sealed": "sealed: the leader reads each update, but is not told its sender",
    "sum": "sum (secure aggregation): hides an update within one sum",
}
_TRAINING_STATE_TEXTS = {
    "waiting": "participating",
    "training": "training",
    "finished": "finished training",
    "missing": "missing",
}
_EVALUATION_STATE_TEXTS = {**_TRAINING_STATE_TEXTS, "training": "evaluating", "finished": "finished evaluating"}
_ANALYSIS_STATE_TEXTS = {**_TRAINING_STATE_TEXTS, "training": "computing", "finished": "finished computing"}
_TEXT_WIDTH = 64
"""Redirected output is not wrapped, and all rows are padded to the longest."""


@click.command(short_help="Show a study's settings and requirements.")
@config_option
@click.argument("name")
def show(file: Path, name: str) -> None:
    """Show what a study reveals and requires, its best model's result, and all its settings."""
    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name, archived=True)
    rows = _review_rows(details, file, config, api.studies())
    grid = render_rows(rows)
    if warning := approval.record_review(api, name, details):
        click.echo(format_warning(warning), err=True)

    view = details.view
    console().print(Text(f"{name} {describe_study(view)}"))
    for line in describe_wait(view):
        click.echo(line)
    console().print("", grid, "", sep="\n")
    if details.study.task.bundle:
        click.echo(read_command(details.study))

    here = view.sites.get(config.node)
    is_unapproved_here = here is not None and here.absence in disclosure.NOT_APPROVED
    if is_unapproved_here and view.state != "finished":
        # Outside the table, whose cells wrap, so that the command can be copied.
        click.echo(f"to approve:\n  p2pfl-node study approve {name}{config_argument()} \\")
        click.echo(f"    --digest {short_digest(details.study.digest)}\n")

    if view.best is not None:
        print_best_model(api, view)
        click.echo()
    if view.site_results and view.site_results_version is not None:
        metric = MetricSpec(name=view.watch, better=view.better)
        print_site_results({view.site_results_version: view.site_results}, metric, has_updates=not view.only_judges)
        click.echo()

    # The digest is computed locally, so that a compromised node cannot display one study and get another approved.
    settings = f"# {details.study.digest}\n{render_study(details.study)}"
    indented = textwrap.indent(settings, "  ")
    click.echo(f"An approval applies to exactly these settings:\n\n{indented}", nl=False)


def render_rows(rows: Iterable[tuple[str, str]]) -> Table:
    grid = details_grid()
    for heading, text in rows:
        escaped = "\n".join(escape_invisible(line) for line in text.split("\n"))
        grid.add_row(heading, Text(escaped))  # so that strings from a peer are not interpreted as markup
    return grid


def _section_rows(heading: str, texts: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield a (heading, text) row for each text. Only the first row shows the heading."""
    for index, text in enumerate(texts):
        shown_heading = heading if index == 0 else ""
        yield shown_heading, text


def analysis_rows(details: StudyDetails, site: NodeName, studies: list[StudyDetails]) -> Iterator[tuple[str, str]]:
    for heading, texts in disclosure_sections(details, studies, site).items():
        lines = []
        for text in texts:
            lines += textwrap.wrap(escape_invisible(text), _TEXT_WIDTH, subsequent_indent="  ")
        yield heading, "\n".join(lines)


def _summary_rows(details: StudyDetails) -> Iterator[tuple[str, str]]:
    if details.study.description:
        yield "description", details.study.description

    started_at = datetime.fromtimestamp(details.at, UTC)
    yield "started", f"by {details.by}, {started_at:%Y-%m-%d %H:%M} UTC"
    if details.study.is_trial:
        yield "trial", "it is paused as soon as another study can train, until it is resumed"


def _review_rows(
    details: StudyDetails, file: Path, config: Config, studies: list[StudyDetails]
) -> Iterator[tuple[str, str]]:
    """Yield (heading, text) rows with everything an operator should know before approving a study."""
    yield from _summary_rows(details)
    yield "data", _describe_data(details.study.task.data, config)

    code_review = review_code(details.study, config)
    job = ReviewJob(config=config, study=details.study, bundle=code_review.bundle)
    readiness = _find_readiness(job, file)
    yield from _section_rows("columns", readiness.columns)
    for heading, texts in code_review.rows:
        yield heading, "\n".join(_fill(text) for text in texts)

    if details.study.kind.has_model:
        yield from _training_rows(details, config.node, studies)
    else:
        yield from analysis_rows(details, config.node, studies)
    for notice in find_key_notices(details.study):
        heading = "warning" if notice.rule.is_warning else "note"
        yield heading, _fill(notice.text)

    yield from _requirement_rows(details, file, config, readiness, code_error=code_review.error)
    yield from _participation_rows(details)


def _describe_data(dataset: str, config: Config) -> str:
    data = config.data.get(dataset)
    if data is None:
        return dataset
    location = data.path or data.source
    return f"{dataset}, at this site: {location}"


def _requirement_rows(
    details: StudyDetails, file: Path, config: Config, readiness: Readiness, *, code_error: str
) -> Iterator[tuple[str, str]]:
    """Yield the rows on what this site lacks to take part in a study."""
    unmet = list(readiness.mismatches)
    unmet += [_fill(text) for text in readiness.missing_packages]
    if code_error:
        unmet.append(_fill(code_error))

    exemption = describe_exemption(details.study, config.data)
    if exemption and Approvals.of_node(file, config.studies).predates_shared_budgets(details.study):
        yield "warning", _fill(exemption)
    elif conflict := find_budget_conflict(details.study, config.data):
        unmet.append(conflict)

    dataset = details.study.task.data
    if dataset not in config.data:
        unmet.append(f"the dataset {dataset}: configure it in node.toml under [data.{dataset}]")

    if unmet and details.view.includes(config.node):
        yield from _section_rows("missing here", unmet)
    else:
        yield "missing here", "nothing"


def _participation_rows(details: StudyDetails) -> Iterator[tuple[str, str]]:
    """Yield a row for each current and each former site of a study, and then the study's notes."""
    view = details.view
    sites = [f"{site}: {_describe_site(details, site)}" for site in view.sites]
    for site, participation in view.participation.items():
        if site not in view.sites:
            sites.append(f"{site}: has left; {participation.text}")

    wrapper = textwrap.TextWrapper(width=_TEXT_WIDTH, subsequent_indent="  ")
    yield from _section_rows("sites", [wrapper.fill(text) for text in sites])
    yield from _section_rows("notes", [wrapper.fill(text) for text in view.notes])


def _fill(text: str) -> str:
    return textwrap.fill(escape_invisible(text), _TEXT_WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def _describe_site(details: StudyDetails, site: NodeName) -> str:
    """Return a site's current state, if it has one, and its participation so far."""
    view = details.view.sites[site]
    past = details.view.participation.get(site)
    is_finished = details.view.state == "finished"

    if view.reason:
        if past is None:
            return view.reason
        if is_finished and view.absence in past.absences:
            return past.text  # the summary of the past rounds already includes the reason
        return f"{view.reason}; {past.text}"

    state = _state_texts(details.study, site)[view.state]
    if past is None:
        return "approved" if is_finished else state
    if is_finished or view.state == "waiting":
        return past.text
    return f"{state}; {past.text}"


def _state_texts(settings: Study, site: NodeName) -> dict[str, str]:
    """Return the text for each ``SiteView.state``, in the words for a site's work in this study."""
    if not settings.kind.has_model:
        return _ANALYSIS_STATE_TEXTS
    if settings.trains_at(site) and not settings.is_evaluation_only:
        return _TRAINING_STATE_TEXTS
    return _EVALUATION_STATE_TEXTS


def _describe_rounds(settings: Study) -> str:
    if settings.is_evaluation_only:
        return "none: the sites only evaluate an existing model"

    rounds = settings.rounds
    text = "until stopped" if rounds.last is None else f"at most {rounds.last}"
    if rounds.patience:
        text += f"; early stopping on {rounds.watch}, patience {rounds.patience}"
    return text


def _training_rows(details: StudyDetails, site: NodeName, studies: list[StudyDetails]) -> Iterator[tuple[str, str]]:
    settings = details.study
    yield "rounds", _describe_rounds(settings)
    if settings.validation_sites:
        names = format_names(settings.validation_sites)
        yield "validation only", f"{names}: evaluating each model, never training"
    yield from _section_rows("monotone", map(_fill, disclosure.monotone_constraints(settings)))

    yield "exchange", _EXCHANGE_TEXTS[settings.privacy.exchange]
    # Two members are assumed even in a larger cluster, because that cluster may lose members.
    if not settings.is_evaluation_only and settings.updates_needed(members=2) < MIN_UPDATES:
        yield "", "trusted_sites: in a round with two sites, the other site can compute this site's update"

    yield from _section_rows("data shared", disclosure.shared_data(details, site))
    yield from _section_rows("risks", disclosure.remaining_risks(settings))
    all_settings = [other.study for other in studies]
    for heading, texts in cohort_sections(settings, all_settings).items():
        yield from _section_rows(heading, map(_fill, texts))
    if repetition := disclosure.repetition_warning(settings, all_settings):
        yield "warning", repetition


def _find_readiness(job: ReviewJob, file: Path) -> Readiness:
    try:
        return run_job(job, LocalSite(file=file, config=job.config))
    except OperatorError as error:  # the rest of the review does not depend on the trainer
        return Readiness(mismatches=[_fill(f"unknown: {error}")])


def describe_wait(view: StudyView) -> Iterator[str]:
    """Yield the command that ends a study's pause or its wait in the queue, even if it still lacks approvals."""
    lacks_approvals = view.lacks > 0
    if view.command and not lacks_approvals:
        yield with_config(describe_command(view))
    if view.has_result:
        yield with_config(describe_result(view))
    if lacks_approvals and view.behind:
        yield f"once approved, it is queued behind {format_names(view.behind)}"
        command = with_config(pause_command(view.behind))
        yield f"to train {view.name} first: {command}"
