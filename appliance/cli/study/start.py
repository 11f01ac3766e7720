"""``p2pfl-node study start`` and ``study propose``."""

import functools
from pathlib import Path

import click

from appliance.cli.shared.bundles import find_local_bundle, naming_draft
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.key_notices import print_key_notices
from appliance.cli.shared.options import config_option, with_config
from appliance.cli.shared.progress import show_progress
from appliance.cli.study.show import describe_wait
from appliance.cli.study.wait import (
    await_automatic_approvals,
    explain_interrupt,
    follow_study,
    run_on_trainer,
    start_when_ready,
)
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.wrapping import format_warning, wrap
from appliance.common.zero_copy import Buffer
from appliance.config.config import Config, load
from appliance.consent.approvals import Approvals
from appliance.node.status.formatting import (
    describe_command,
)
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.readiness.start import find_origin
from appliance.sdk import approval, proposals
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyView
from appliance.study_setup.initial_schema import missing_schema_warning
from appliance.study_setup.study_file import load_study, read_initial_model


@click.command(
    cls=Command, examples={"Start a study, and follow it until it finishes": "p2pfl-node study start risk.toml --wait"}
)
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


@click.command(
    cls=Command,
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
