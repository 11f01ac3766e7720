"""``p2pfl-node study``: starts, approves, inspects and controls studies."""

import importlib
import textwrap
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec
from rich.table import Table
from rich.text import Text

from appliance.cli.options import config_option
from appliance.cli.rendering import console, table
from appliance.common.absence import REASONS, REFUSED
from appliance.common.ids import short
from appliance.common.settings import LEAST_UPDATES, Data, TaskSettings
from appliance.config.config import Config, load
from appliance.config.study_file import load_with_notice, read_initial, render_study
from appliance.operator.client import NodeApi
from appliance.operator.formatting import in_short
from appliance.operator.views import StudyDetails
from appliance.protocol.requests import SetStudyState
from appliance.sdk import approval
from appliance.trainer.task_code import differences

NAME = click.argument("name")
_EXCHANGES = {
    "sealed": "sealed: the leader reads each update, but is not told its sender",
    "sum": "sum (secure aggregation): a leader that follows the protocol learns only the sum of the updates",
}
_STATES = {"waiting": "participating", "training": "training", "finished": "finished training", "missing": "missing"}
_JUDGING = {**_STATES, "training": "evaluating", "finished": "finished evaluating"}


@click.group(short_help="Start, approve, inspect and control studies.")
def study() -> None:
    """Start, approve, inspect and control studies (federated training jobs). Every command works on any node."""


@study.command()
@config_option
@click.argument("study_file", metavar="FILE", type=click.Path(path_type=Path))
def start(file: Path, study_file: Path) -> None:
    """Start the study in FILE on the cluster. This approves it for this site; the other sites decide for themselves."""
    config = load(file)
    api, (found, notice) = NodeApi(config.state), load_with_notice(study_file, len(config.cluster.members))
    initial = read_initial(found, study_file.parent)
    makes = "" if found.only_judges else " and creating the initial model"
    if notice:
        click.echo(notice, err=True)
    click.echo(f"testing the study on this site's trainer{makes}", err=True)
    approval.start(file, found, initial)
    click.echo(f"started the study {found.name}: {api.study(found.name).view.text}")


@study.command(name="list")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/studies.")
def list_(file: Path, *, as_json: bool) -> None:
    """List all studies and their states."""
    api = NodeApi(load(file).state)
    if as_json:
        click.echo(api.get("/v1/studies"))
        return
    found = api.studies()
    if not found:
        click.echo("no studies yet; start one with p2pfl-node study start FILE")
        return
    shown = table("study", "version", "metric", "state", right=("version",))
    for each in found:
        view = each.view
        version = "" if view.model is None else str(view.model.version)
        shown.add_row(view.name, version, in_short(view), Text("; ".join(filter(None, (view.text, view.approvals)))))
    console().print(shown)


@study.command()
@config_option
@NAME
def show(file: Path, name: str) -> None:
    """Show a study's requirements, the ones that this site does not meet, and all its settings."""
    config = load(file)
    found = NodeApi(config.state).study(name)
    facts = Table.grid(padding=(0, 2))
    facts.add_column(style="dim", no_wrap=True)
    facts.add_column(overflow="fold")
    for heading, text in _facts(found, config):
        facts.add_row(heading, Text(text))
    # Use ``Text`` so that strings from a peer are not interpreted as markup.
    console().print(Text(f"{name} {found.view.text}"), "", facts, "", sep="\n")
    text = f"# {found.study.digest}\n{render_study(found.study)}"
    # The digest is computed locally, so that a compromised node cannot display one study and get another approved.
    click.echo(f"An approval applies to exactly these settings:\n\n{textwrap.indent(text, '  ')}", nl=False)


def _facts(found: StudyDetails, config: Config) -> Iterator[tuple[str, str]]:
    """Yield (heading, text) rows with everything an operator should know before approving a study."""
    task, rounds = found.study.task, found.study.rounds
    if found.study.description:
        yield "description", found.study.description
    yield "started", f"by {found.by}, {datetime.fromtimestamp(found.at, UTC):%Y-%m-%d %H:%M} UTC"
    here = config.data.get(task.data)
    yield "data", f"{task.data}{'' if here is None else f', at this site: {here.path or here.source}'}"
    for number, line in enumerate(_fit(task, here)):
        yield "" if number else "columns", line
    yield "task", f"{task.name}, {'built in' if task.code is None else f'code {short(task.code)}'}"
    last = "until stopped" if rounds.last is None else f"at most {rounds.last}"
    patience = f"; early stopping on {rounds.watch}, patience {rounds.patience}" if rounds.patience else ""
    judges = "none: the sites only evaluate an existing model" if found.study.only_judges else ""
    yield "rounds", judges or last + patience
    yield "exchange", _EXCHANGES[found.study.privacy.exchange]
    if not judges and found.study.updates_needed(members=2) < LEAST_UPDATES:  # a larger cluster may lose members
        yield "", "trusted_sites: in a round with two sites, the other site can compute this site's update"
    leaves = "evaluation statistics from this site's validation set"
    yield "data shared", f"once: {leaves}" if judges else f"each round: the trained weights, and {leaves}"
    if found.study.privacy.exchange == "sum" and not judges:
        yield "", "if this site misses a round, the others can estimate its sample count, also per class"
    if found.columns:
        yield "", f"once: the sum, sum of squares and count of each of {found.columns} columns"
    lacks = differences(task, config.studies.code)
    if here is None:
        lacks.append(f"the dataset {task.data}: configure it in node.toml under [data.{task.data}]")
    for number, text in enumerate(lacks or ["nothing"]):
        yield "" if number else "missing here", text
    for number, (site, how) in enumerate(found.view.sites.items()):
        yield "" if number else "sites", f"{site}: {how.reason or (_JUDGING if judges else _STATES)[how.state]}"
    if found.view.state != "finished" and found.view.sites[config.node].reason in {REASONS["approval"], REFUSED}:
        yield "to approve", f"p2pfl-node study approve {found.study.name} --digest {short(found.study.digest)}"


def _fit(task: TaskSettings, here: Data | None) -> list[str]:
    """Report how this site's columns match the task's schema; empty if no trainer is installed to read the table."""
    try:
        matching = importlib.import_module("appliance.trainer.tabular.schema_check")
    except ModuleNotFoundError:
        return []
    found: list[str] = matching.match_report(task, here)
    return found


@study.command()
@config_option
@NAME
@click.option("--digest", default="", help="Approve only if the study has this digest, as printed by study show.")
def approve(file: Path, name: str, digest: str) -> None:
    """Allow a study to use this site's data. Review it first: p2pfl-node study show NAME."""
    approval.decide(file, name, approves=True, digest=digest)
    click.echo(f"this site approved {name}: {NodeApi(load(file).state).study(name).view.text}")


@study.command()
@config_option
@NAME
def refuse(file: Path, name: str) -> None:
    """Deny a study access to this site's data, revoking any earlier approval."""
    approval.decide(file, name, approves=False)
    click.echo(f"this site does not participate in {name}; updates already sent remain in the models")


def _steering(to: str, text: str, done: str) -> None:
    """Register a command that pauses, resumes or stops a study."""

    @study.command(name=to, help=text)
    @config_option
    @NAME
    def steer(file: Path, name: str) -> None:
        api = NodeApi(load(file).state)
        api.ask(msgspec.convert({"type": "Steer", "study": name, "to": to}, SetStudyState))
        click.echo(done.format(name))


_steering("pause", "Pause a study; the next one in the queue trains meanwhile.", "the study {} is paused")
_steering("resume", "Return a paused study to the queue.", "the study {} is resumed and trains when its turn comes")
_steering("stop", "Stop a study permanently. Its models are kept.", "the study {} is finished")


@study.command()
@config_option
@NAME
@click.confirmation_option(prompt="This deletes all models of the study on every node. Continue?")
def delete(file: Path, name: str) -> None:
    """Delete a study, its lineage and its models on every node."""
    NodeApi(load(file).state).ask(SetStudyState(name, "delete"))
    click.echo(f"the study {name} is deleted")
