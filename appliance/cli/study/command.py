"""``p2pfl-node study``: starts, approves, inspects and controls studies."""

import functools
import sys
import textwrap
from pathlib import Path

import click
from rich.text import Text

from appliance.cli.shared.bundles import find_local_bundle, naming_draft
from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.key_notices import print_key_notices
from appliance.cli.shared.options import PROGRAM, config_option, config_words, with_config
from appliance.cli.shared.progress import show_progress
from appliance.cli.shared.rendering import console, table
from appliance.cli.study.amend import amend
from appliance.cli.study.approve import approve, refuse
from appliance.cli.study.code import code
from appliance.cli.study.compare import compare
from appliance.cli.study.files import files, print_remaining_files
from appliance.cli.study.metrics import metrics
from appliance.cli.study.new import new
from appliance.cli.study.prepare import prepare, prune
from appliance.cli.study.result import result
from appliance.cli.study.show import describe_wait, show
from appliance.cli.study.tracebacks import traceback_command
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
from appliance.common.shell import format_command
from appliance.common.wrapping import format_warning, wrap
from appliance.common.zero_copy import Buffer
from appliance.config.config import Config, load
from appliance.consent.approvals import Approvals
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
from appliance.protocol.bundle import Bundle
from appliance.protocol.metrics import LOSS, MetricSpec
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.stored_texts import is_planned_end
from appliance.protocol.study import Study
from appliance.readiness.start import find_origin
from appliance.sdk import approval, proposals
from appliance.sdk.client import NodeApi
from appliance.sdk.compare.differences import describe_differences, find_differences, shorten
from appliance.sdk.compare.variants import find_families
from appliance.sdk.compared_results import fetch_compared_result
from appliance.sdk.comparisons import summarize_validation_sets
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.sdk.views.summary import metric_key
from appliance.study_setup.initial_schema import missing_schema_warning
from appliance.study_setup.study_file import load_study, read_initial_model

_MAX_VARIANT_LENGTH = 80

name_argument = click.argument("name")
checked_name_argument = click.argument("name", metavar="NAME", required=False)
"""A name that ``_require_name`` demands, with an error that lists the studies."""


@click.group(
    cls=Group,
    commands=[
        amend,
        approve,
        code,
        compare,
        files,
        metrics,
        new,
        prepare,
        prune,
        refuse,
        result,
        show,
        traceback_command,
        wait,
    ],
    sections=[
        Section(title="Write and start a study (analysts)", names=["new", "propose", "start", "amend"]),
        Section(title="Review a study (data stewards)", names=["show", "code", "approve", "refuse"]),
        Section(title="Install what a study needs (administrators)", names=["prepare", "prune"]),
        Section(
            title="Follow a study, and get its result",
            names=["list", "wait", "result", "compare", "metrics", "traceback"],
        ),
        Section(title="Interrupt or remove a study", names=["pause", "resume", "end-wait", "stop", "delete", "files"]),
    ],
)
def study() -> None:
    """Start, approve, inspect and control studies (training or analyses). Every command works on any node."""


@study.command(examples={"Start a study, and follow it until it finishes": "p2pfl-node study start risk.toml --wait"})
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
    new_study, initial, bundle = _read_study(study_file)
    name = new_study.name

    submit = functools.partial(_submit_study, file, api, new_study, initial, bundle, gives_up=follows)
    interrupted = f"interrupted; to see whether {name} was started: p2pfl-node study list"
    with explain_interrupt(interrupted), naming_draft(study_file):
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

    _print_started(view)


@study.command(
    short_help="Propose a study without approving it.",
    examples={"Ask this site's data steward to approve a study": "p2pfl-node study propose risk.toml"},
)
@config_option
@click.argument("study_file", metavar="FILE", type=click.Path(path_type=Path))
@click.option("--wait", "follows", is_flag=True, help="Follow the study as study wait does.")
def propose(file: Path, study_file: Path, *, follows: bool) -> None:
    """Propose the study in FILE. This needs no root, reads no data and runs no code.

    The proposal waits at this node until study approve starts it, or this site's approval of variants covers it.
    It replaces an earlier proposal with its name.
    """
    config = load(file)
    api = NodeApi(config.state)
    new_study, initial, bundle = _read_study(study_file)
    name = new_study.name
    _warn_of_missing_schema(api, new_study, initial)

    interrupted = f"interrupted; to see whether {name} was proposed: p2pfl-node study list"
    with explain_interrupt(interrupted), show_progress(f"proposing {name}"):
        view = proposals.propose(api, new_study, initial, bundle)

    terms = api.study(name).terms.get(config.node)
    if terms is not None and terms.variant_of is not None:
        click.echo(f"{name} is an approved variant of {terms.variant_of.study}")

    if follows:
        follow_study(api, name)
    elif view.proposal:
        click.echo(wrap(f"{name} {view.text}", indent=2))
        if view.command:
            click.echo(with_config(describe_command(view)))
    else:
        _print_started(await_automatic_approvals(api, name))


def _read_study(study_file: Path) -> tuple[Study, Buffer | None, Bundle | None]:
    """Return a file's study, initial model and code, and print the warnings about its settings."""
    new_study = load_study(study_file)
    initial = read_initial_model(new_study, study_file.parent)
    bundle = find_local_bundle(new_study, study_file)

    print_key_notices(new_study)
    return new_study, initial, bundle


def _print_started(view: StudyView) -> None:
    state = view.text
    if view.undecided and view.awaits_approval and not view.exposures:
        state = f"waits for {format_names(view.undecided)}"
    click.echo(wrap(f"started the study {view.name}; it {state}", indent=2))

    if view.lacks > 0 and view.awaits_approval:
        click.echo(f"the other sites review it with: p2pfl-node study show {view.name}")
    elif view.lacks > 0 and view.command:
        click.echo(with_config(describe_command(view)))
    for line in describe_wait(view):
        click.echo(line)


def _first_is_trial(config: Config) -> bool:
    """Return whether the study in ``studies.first`` is a trial study."""
    if config.studies.first is None:
        return False
    try:
        return load_study(config.studies.first).is_trial
    except OperatorError:
        return False  # the node itself reports an invalid study file


def _warn_of_missing_schema(api: NodeApi, new_study: Study, initial: Buffer | None) -> None:
    # Searching all lineages is needed only for a file that has no schema itself.
    origin = None
    if initial and missing_schema_warning(new_study, initial, origin=None):
        origin = find_origin(api, initial)
    if warning := missing_schema_warning(new_study, initial, origin):
        click.echo(format_warning(warning), err=True)


def _submit_study(
    file: Path, api: NodeApi, new_study: Study, initial: Buffer | None, bundle: Bundle | None, *, gives_up: bool
) -> None:
    _warn_of_missing_schema(api, new_study, initial)
    run_on_trainer(api, lambda: approval.approve_and_start(file, new_study, initial, bundle), gives_up=gives_up)


@study.command(name="list", examples={"See which studies are training, waiting or finished": "p2pfl-node study list"})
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


def _require_name(api: NodeApi, name: str | None) -> str:
    """Return the name of the study that a command changes. Raises a usage error if there is none."""
    if name is not None:
        return name

    names = [details.view.name for details in api.studies(archived=False) if details.view.state != "finished"]
    choices = f" Name one study: {format_names(names, 'or')}." if names else ""
    raise click.UsageError(f"Missing argument 'NAME'.{choices}")


@study.command(
    short_help="Pause a study.",
    examples={"Pause the study named risk": "p2pfl-node study pause risk"},
)
@config_option
@checked_name_argument
@click.option("--yes", is_flag=True, help="Confirm the action without prompting.")
def pause(file: Path, name: str | None, *, yes: bool) -> None:
    """Pause a study. A site saves a checkpoint if the study's code can resume, and otherwise finishes its work.

    Code that keeps its state only in memory, such as an optimizer's, can lose that state. The command warns of this
    first, and on a terminal it asks for confirmation.
    """
    api = NodeApi(load(file).state)
    name = _require_name(api, name)
    for details in api.studies(archived=False, name=name):
        if details.view.name == name and details.view.pause_warning:
            click.echo(format_warning(details.view.pause_warning), err=True)
            if not yes and sys.stdin.isatty():
                click.confirm("Pause it?", abort=True)

    api.submit_request(SetStudyState(name, "pause"))
    click.echo(f"the study {name} is paused")


@study.command(examples={"Resume the study named risk": "p2pfl-node study resume risk"})
@config_option
@checked_name_argument
def resume(file: Path, name: str | None) -> None:
    """Resume a paused study."""
    api = NodeApi(load(file).state)
    name = _require_name(api, name)
    api.submit_request(SetStudyState(name, "resume"))
    click.echo(f"the study {name} is resumed")


@study.command(examples={"Stop the study named risk": "p2pfl-node study stop risk"})
@config_option
@checked_name_argument
def stop(file: Path, name: str | None) -> None:
    """Stop a study permanently. Its models are kept."""
    api = NodeApi(load(file).state)
    name = _require_name(api, name)
    api.submit_request(SetStudyState(name, "stop"))
    click.echo(f"stopped the study {name}")


@study.command(
    name="end-wait",
    short_help="Let the open round close without its slow sites.",
    examples={"Stop waiting for the slow sites of the study risk": "p2pfl-node study end-wait risk"},
)
@config_option
@checked_name_argument
def end_wait(file: Path, name: str | None) -> None:
    """Let a study's open round close at its deadline, although sites are still training or busy with another study.

    Any member may do this. Those sites take no part in this round, and lose their work for it. The next round waits for
    them again. If the quorum needs them, the command fails.
    """
    api = NodeApi(load(file).state)
    name = _require_name(api, name)
    api.end_wait(name)
    click.echo(f"the open round of {name} waits only until its deadline")


@study.command(
    short_help="Delete a study, or this site's archived copy of one.",
    examples={"Delete the study risk, after a confirmation": "p2pfl-node study delete risk"},
)
@config_option
@name_argument
@click.option("--yes", is_flag=True, help="Confirm the action without prompting.")
def delete(file: Path, name: str, *, yes: bool) -> None:
    """Delete a study, its lineage and its models, or remove an archived study or a proposal from this site.

    In a consortium, each other site archives the best model and the evidence until its own operator deletes them.
    """
    api = NodeApi(load(file).state)
    studies = api.studies(archived=True, proposed=True, name=name)
    views = [details.view for details in studies]
    has_code = any(details.study.task.code_digest for details in studies if details.view.name == name)
    proposed = [view.name for view in views if view.proposal]
    if name in proposed:
        if not yes:
            click.confirm("This removes the proposal from this site. Continue?", abort=True)
        api.remove_proposal(name)
        click.echo(f"the proposal {name} is removed")
        return

    archived = [view.name for view in views if view.is_archived]
    if name in archived:
        if not yes:
            click.confirm("This removes the archived model and evidence from this site. Continue?", abort=True)
        api.remove_archived(name)
        click.echo(f"the archived study {name} is removed from this site")
        if has_code:
            print_remaining_files(file, study=name.partition("@")[0])
        return

    if "@" in name:
        raise OperatorError(f"there is no archived study {name}", remedy="see p2pfl-node study list")

    is_consortium = api.members().record is not None
    note = ""
    if is_consortium:
        note = "\nThe other sites archive its best model and evidence; this site does not."
    if not yes:
        click.confirm(f"This deletes the study and its models on every node.{note}\nContinue?", abort=True)

    api.submit_request(SetStudyState(study=name, to="delete"))
    click.echo(f"the study {name} is deleted")
    if has_code:
        click.echo("Each site keeps what the study's code has written there.")
        print_remaining_files(file, study=name)
