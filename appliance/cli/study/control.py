"""The commands that pause, resume, stop and delete a study, or end its wait for slow sites."""

import sys
from pathlib import Path

import click

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_option
from appliance.cli.study.files import print_remaining_files
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.wrapping import format_warning
from appliance.config.config import load
from appliance.protocol.operator_requests import SetStudyState
from appliance.sdk.client import NodeApi

name_argument = click.argument("name")
checked_name_argument = click.argument("name", metavar="NAME", required=False)
"""A name that ``_require_name`` demands, with an error that lists the studies."""


def _require_name(api: NodeApi, name: str | None) -> str:
    """Return the name of the study that a command changes. Raises a usage error if there is none."""
    if name is not None:
        return name

    names = [details.view.name for details in api.studies(archived=False) if details.view.state != "finished"]
    choices = f" Name one study: {format_names(names, 'or')}." if names else ""
    raise click.UsageError(f"Missing argument 'NAME'.{choices}")


@click.command(
    cls=Command,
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


@click.command(cls=Command, examples={"Resume the study named risk": "p2pfl-node study resume risk"})
@config_option
@checked_name_argument
def resume(file: Path, name: str | None) -> None:
    """Resume a paused study."""
    api = NodeApi(load(file).state)
    name = _require_name(api, name)
    api.submit_request(SetStudyState(name, "resume"))
    click.echo(f"the study {name} is resumed")


@click.command(cls=Command, examples={"Stop the study named risk": "p2pfl-node study stop risk"})
@config_option
@checked_name_argument
def stop(file: Path, name: str | None) -> None:
    """Stop a study permanently. Its models are kept."""
    api = NodeApi(load(file).state)
    name = _require_name(api, name)
    api.submit_request(SetStudyState(name, "stop"))
    click.echo(f"stopped the study {name}")


@click.command(
    cls=Command,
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


@click.command(
    cls=Command,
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
