"""``p2pfl-node study``: starts, approves, inspects and controls studies."""

import functools
import textwrap
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import click
import msgspec
from rich.table import Table
from rich.text import Text

from appliance.cli.check.start import find_origin
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.runner import run_job
from appliance.cli.shared import disclosure
from appliance.cli.shared.analysis_disclosure import disclosure_sections
from appliance.cli.shared.bundles import find_local_bundle
from appliance.cli.shared.cohort_disclosure import cohort_sections
from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.key_notices import print_key_notices
from appliance.cli.shared.options import config_argument, config_option, is_given, with_config
from appliance.cli.shared.rendering import console, details_grid, table
from appliance.cli.shared.site_results import print_site_results
from appliance.cli.shared.summary_output import print_best_model
from appliance.cli.study.code import code, read_command, review_code
from appliance.cli.study.metrics import metrics
from appliance.cli.study.new import new
from appliance.cli.study.result import result
from appliance.cli.study.review_job import Readiness, ReviewJob
from appliance.cli.study.wait import (
    await_automatic_approvals,
    explain_interrupt,
    follow_study,
    run_on_trainer,
    start_when_ready,
    wait,
)
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, short_digest
from appliance.common.invisible_characters import escape_invisible
from appliance.config.approvals import Approvals
from appliance.config.config import Config, load
from appliance.config.initial_schema import missing_schema_warning
from appliance.config.key_notices import find_key_notices
from appliance.config.privacy_limit import describe_exemption, find_budget_conflict
from appliance.config.study_file import load_study, load_study_with_warning, read_initial_model, render_study
from appliance.node.status.formatting import (
    describe_command,
    describe_result,
    describe_study,
    format_study_metric,
    pause_command,
)
from appliance.protocol.bundle import Bundle
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import MIN_UPDATES
from appliance.protocol.study import Study
from appliance.sdk import approval
from appliance.sdk.client import NodeApi
from appliance.sdk.comparisons import compare_studies
from appliance.sdk.views.studies import StudyDetails, StudyView

name_argument = click.argument("name")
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


@click.group(commands=[code, metrics, new, result, wait], short_help="Start, approve, inspect and control studies.")
def study() -> None:
    """Start, approve, inspect and control studies (training or analyses). Every command works on any node."""


@study.command()
@config_option
@click.argument("study_file", metavar="FILE", type=click.Path(path_type=Path))
@click.option(
    "--wait",
    "follows",
    is_flag=True,
    help="Wait for a node that is starting, then follow the study as study wait does.",
)
def start(file: Path, study_file: Path, *, follows: bool) -> None:
    """Start the study in FILE on the cluster. This approves it for this site; the other sites decide for themselves."""
    config = load(file)
    api = NodeApi(config.state)
    new_study, notice = load_study_with_warning(study_file, len(config.cluster.members))
    initial = read_initial_model(new_study, study_file.parent)
    bundle = find_local_bundle(new_study, study_file)
    name = new_study.name

    if notice:
        click.echo(notice, err=True)
    print_key_notices(new_study)

    submit = functools.partial(_submit_study, file, api, new_study, initial, bundle, gives_up=follows)
    with explain_interrupt(f"interrupted; to see whether {name} was started: p2pfl-node study list"):
        if follows:
            start_when_ready(api, new_study, submit, skips_first_study=_first_is_trial(config))
        else:
            submit()

    if follows:
        click.echo(f"started the study {name}")
        follow_study(api, name)
        return

    approvals = Approvals.of_node(file, config.studies)
    if approvals.is_automatic(new_study):
        view = await_automatic_approvals(api, name)
    else:
        view = api.study(name).view

    click.echo(f"started the study {name}; it {view.text}")
    lacks_approvals = view.lacks > 0
    if lacks_approvals and view.command:
        click.echo(with_config(describe_command(view)))
    for line in _describe_wait(view):
        click.echo(line)


def _first_is_trial(config: Config) -> bool:
    """Return whether the study in ``studies.first`` is a trial study."""
    if config.studies.first is None:
        return False
    try:
        return load_study(config.studies.first).is_trial
    except OperatorError:
        return False  # the node itself reports an invalid study file


def _describe_wait(view: StudyView) -> Iterator[str]:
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


def _submit_study(
    file: Path, api: NodeApi, new_study: Study, initial: bytes | None, bundle: Bundle | None, *, gives_up: bool
) -> None:
    # Searching all lineages is needed only for a file that has no schema itself.
    origin = None
    if initial and missing_schema_warning(new_study, initial, origin=None):
        origin = find_origin(api, initial)
    if warning := missing_schema_warning(new_study, initial, origin):
        click.echo(format_warning(warning), err=True)

    if bundle is not None:
        click.echo(f"sending {len(bundle.files)} files of code to all members", err=True)
    activity = "testing the study on this site's trainer"
    if new_study.kind.has_model and not new_study.is_evaluation_only:
        activity += " and creating the initial model"
    click.echo(activity, err=True)

    run_on_trainer(api, lambda: approval.approve_and_start(file, new_study, initial, bundle), gives_up=gives_up)


@study.command(name="list")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/studies.")
def list_(file: Path, *, as_json: bool) -> None:
    """List all studies, each with its best model and its state. Without --json, also this site's archived studies."""
    api = NodeApi(load(file).state)
    if as_json:
        click.echo(api.get("/v1/studies"))
        return

    studies = api.studies(archived=True)
    views = [details.view for details in studies]
    if not views:
        click.echo("no studies yet; start one with p2pfl-node study start FILE")
        return

    listing = table("study", "best", "metric", "state", right=("best",))
    for view in views:
        best = "-" if view.best is None else str(view.best.version)
        parts = (describe_study(view), view.approvals)
        state = "; ".join(part for part in parts if part)
        listing.add_row(view.name, best, Text(format_study_metric(view)), Text(state))
    console().print(listing)

    notes = list(compare_studies(studies).values())
    if mixed := [view.name for view in views if view.best is not None and view.may_mix_external_rows]:
        names = format_names(mixed)
        notes.append(f"{names}: the metric may mix internal and external rows. study result shows them apart.")
    for note in notes:
        click.echo(textwrap.fill(note, width=80, subsequent_indent="  ", break_on_hyphens=False))

    # Outside the table, whose cells wrap, so that the commands can be copied.
    _print_commands(views)


def _print_commands(views: list[StudyView]) -> None:
    """Print the commands that end the studies' waits, show the latest result, and remove an archived study."""
    commands = [describe_command(view) for view in views if view.command and not view.is_preempted]
    finished = [view for view in views if view.has_result]
    if commands or finished:
        click.echo()
    if commands:
        click.echo(with_config("\n".join(commands)))
    if finished:
        click.echo(with_config(describe_result(finished[-1])))

    if any(view.is_archived for view in views):
        click.echo(with_config("\nto remove an archived study from this site: p2pfl-node study delete NAME"))


@study.command(short_help="Show a study's settings and requirements.")
@config_option
@name_argument
def show(file: Path, name: str) -> None:
    """Show what a study reveals and requires, its best model's result, and all its settings."""
    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name, archived=True)
    rows = _review_rows(details, file, config, api.studies())
    grid = _render_rows(rows)
    if warning := approval.record_review(api, name, details):
        click.echo(format_warning(warning), err=True)

    view = details.view
    console().print(Text(f"{name} {describe_study(view)}"))
    for line in _describe_wait(view):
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


def _render_rows(rows: Iterable[tuple[str, str]]) -> Table:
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


def _analysis_rows(details: StudyDetails, site: NodeName, studies: list[StudyDetails]) -> Iterator[tuple[str, str]]:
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
        yield from _analysis_rows(details, config.node, studies)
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


@study.command()
@config_option
@name_argument
@click.option("--digest", default="", help="Approve only if the study has this digest, as printed by study show.")
def approve(file: Path, name: str, digest: str) -> None:
    """Allow a study to use this site's data. Review it first: p2pfl-node study show NAME.

    Without --digest, it fails if the study has changed since this site last viewed it with study show or study code.
    """
    if not digest and is_given("digest"):
        click.echo(format_warning("--digest is empty, so the study is approved without comparing it."), err=True)
    if warning := approval.short_prefix_warning(digest):
        click.echo(format_warning(warning), err=True)

    approval.approve(file, name, digest)

    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name)
    # An operator who gives --digest has run study show, and so has already seen what an analysis reveals.
    is_analysis = not details.study.kind.has_model
    if is_analysis and not digest:
        rows = _analysis_rows(details, config.node, api.studies())
        console().print(_render_rows(rows))
    click.echo(escape_invisible(f"this site approved {name}; it {details.view.text}"))
    if details.view.state == "finished":
        text = "an approval of a finished study is stored at this site, but gives it no control of the study."
        click.echo(format_warning(text), err=True)


@study.command(short_help="Deny a study access to this site's data.")
@config_option
@name_argument
def refuse(file: Path, name: str) -> None:
    """Deny a study access to this site's data, revoking any earlier approval, also of deleted studies with its name."""
    config = load(file)
    api = NodeApi(config.state)
    disclosure.warn_of_second_sum(api, config.node, name)

    refusal = approval.refuse(file, name)
    if refusal.warning:
        click.echo(format_warning(refusal.warning), err=True)
    if refusal.study is None:
        click.echo(f"this site has revoked its approval of the deleted study {name}")
        return

    if refusal.study.kind.has_model:
        kept = "updates already sent remain in the models"
    else:
        kept = "the members keep any totals so far"
    click.echo(f"this site does not participate in {name}; {kept}")


def _add_state_command(action: Literal["pause", "resume", "stop"], help_text: str, confirmation: str) -> None:
    """Register a command that pauses, resumes or stops a study."""

    @study.command(name=action, help=help_text)
    @config_option
    @name_argument
    def set_state(file: Path, name: str) -> None:
        api = NodeApi(load(file).state)
        request = msgspec.convert({"type": "Steer", "study": name, "to": action}, SetStudyState)
        api.submit_request(request)
        click.echo(confirmation.format(name))


_add_state_command(
    "pause",
    help_text="Pause a study; the next one in the queue trains meanwhile.",
    confirmation="the study {} is paused",
)
_add_state_command(
    "resume",
    help_text="Return a paused study to the queue.",
    confirmation="the study {} is resumed and continues when its turn comes",
)
_add_state_command(
    "stop", help_text="Stop a study permanently. Its models are kept.", confirmation="the study {} is finished"
)


@study.command(short_help="Delete a study, or this site's archived copy of one.")
@config_option
@name_argument
@click.option("--yes", is_flag=True, help="Confirm the action without prompting.")
def delete(file: Path, name: str, *, yes: bool) -> None:
    """Delete a study, its lineage and its models, or remove an archived study from this site.

    In a consortium, each other site archives the best model and the evidence until its own operator deletes them.
    """
    api = NodeApi(load(file).state)
    archived = [details.view.name for details in api.studies(archived=True) if details.view.is_archived]
    if name in archived:
        if not yes:
            click.confirm("This removes the archived model and evidence from this site. Continue?", abort=True)
        api.remove_archived(name)
        click.echo(f"the archived study {name} is removed from this site")
        return

    if "@" in name:
        raise OperatorError(f"there is no archived study {name}; see p2pfl-node study list")

    is_consortium = api.members().record is not None
    note = ""
    if is_consortium:
        note = "\nThe other sites archive its best model and evidence; this site does not."
    if not yes:
        click.confirm(f"This deletes the study and its models on every node.{note}\nContinue?", abort=True)

    api.submit_request(SetStudyState(study=name, to="delete"))
    click.echo(f"the study {name} is deleted")
