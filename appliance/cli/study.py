"""``p2pfl-node study``: starts, approves, shows and steers studies."""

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
    "sealed": "sealed: the leader reads each update, and is not told whose it is",
    "sum": "sum: only the sum of all updates is read, if the leader keeps to the rules",
}
_STATES = {"waiting": "takes part", "training": "trains", "finished": "has trained", "missing": "is missing"}
_JUDGING = {**_STATES, "training": "judges the model", "finished": "has judged the model"}


@click.group(short_help="Start, approve, watch and steer what is learned.")
def study() -> None:
    """What the cluster learns: start, approve, watch and steer studies. Every command works on any node."""


@study.command()
@config_option
@click.argument("study_file", metavar="FILE", type=click.Path(path_type=Path))
def start(file: Path, study_file: Path) -> None:
    """Start the study of FILE in the whole cluster. This site approves it by that; the others are asked."""
    config = load(file)
    api, (found, notice) = NodeApi(config.state), load_with_notice(study_file, len(config.cluster.members))
    initial = read_initial(found, study_file.parent)
    makes = "" if found.only_judges else ", and makes its first model"
    if notice:
        click.echo(notice, err=True)
    click.echo(f"this site's trainer tries the study{makes}", err=True)
    approval.start(file, found, initial)
    click.echo(f"the study {found.name} is started: {api.study(found.name).view.text}")


@study.command(name="list")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/studies.")
def list_(file: Path, *, as_json: bool) -> None:
    """List all studies: the one that trains, those that wait, and those that are over."""
    api = NodeApi(load(file).state)
    if as_json:
        click.echo(api.get("/v1/studies"))
        return
    found = api.studies()
    if not found:
        click.echo("there is no study yet; p2pfl-node study start FILE starts one")
        return
    shown = table("study", "version", "how good", "state", right=("version",))
    for each in found:
        view = each.view
        version = "" if view.model is None else str(view.model.version)
        shown.add_row(view.name, version, in_short(view), Text("; ".join(filter(None, (view.text, view.approvals)))))
    console().print(shown)


@study.command()
@config_option
@NAME
def show(file: Path, name: str) -> None:
    """Show what a study wants, what this site lacks for it, and all its settings."""
    config = load(file)
    found = NodeApi(config.state).study(name)
    facts = Table.grid(padding=(0, 2))
    facts.add_column(style="dim", no_wrap=True)
    facts.add_column(overflow="fold")
    for heading, text in _facts(found, config):
        facts.add_row(heading, Text(text))
    # ``Text``, because words from a peer are not markup.
    console().print(Text(f"{name} {found.view.text}"), "", facts, "", sep="\n")
    text = f"# {found.study.digest}\n{render_study(found.study)}"
    # The digest is calculated here, so that a hacked node can't show one study and have another one approved.
    click.echo(f"Whoever approves it approves exactly this:\n\n{textwrap.indent(text, '  ')}", nl=False)


def _facts(found: StudyDetails, config: Config) -> Iterator[tuple[str, str]]:
    """Yield the facts that an operator must know before approving a study, each with a heading."""
    task, rounds = found.study.task, found.study.rounds
    if found.study.description:
        yield "about", found.study.description
    yield "started", f"at {found.by}, {datetime.fromtimestamp(found.at, UTC):%Y-%m-%d %H:%M} UTC"
    here = config.data.get(task.data)
    yield "data", f"{task.data}{'' if here is None else f', here {here.path or here.source}'}"
    for number, line in enumerate(_fit(task, here)):
        yield "" if number else "columns", line
    yield "task", f"{task.name}, {'built in' if task.code is None else f'code {short(task.code)}'}"
    last = "until somebody stops it" if rounds.last is None else f"{rounds.last} at most"
    patience = f"; it ends once {rounds.watch} has not improved for {rounds.patience}" if rounds.patience else ""
    judges = "none: the sites judge a finished model, and train nothing" if found.study.only_judges else ""
    yield "rounds", judges or last + patience
    yield "exchange", _EXCHANGES[found.study.privacy.exchange]
    if not judges and found.study.updates_needed(members=2) < LEAST_UPDATES:  # a larger cluster may lose members
        yield "", "trusted_sites: in a round of two sites, the other one can calculate this site's update"
    leaves = "how good the model is on this site's test rows"
    yield "leaves here", f"once: {leaves}" if judges else f"in each round: the trained weights, and {leaves}"
    if found.study.privacy.exchange == "sum" and not judges:
        yield "", "if this site misses a round, the others can tell about how many rows it has, also by class"
    if found.columns:
        yield "", f"once: of each of {found.columns} columns the sum, the sum of squares, and how many values there are"
    lacks = differences(task, config.studies.code)
    if here is None:
        lacks.append(f"the data {task.data}: say where it is, in node.toml under [data.{task.data}]")
    for number, text in enumerate(lacks or ["nothing"]):
        yield "" if number else "lacks here", text
    for number, (site, how) in enumerate(found.view.sites.items()):
        yield "" if number else "sites", f"{site}: {how.reason or (_JUDGING if judges else _STATES)[how.state]}"
    if found.view.state != "finished" and found.view.sites[config.node].reason in {REASONS["approval"], REFUSED}:
        yield "to take part", f"p2pfl-node study approve {found.study.name} --digest {short(found.study.digest)}"


def _fit(task: TaskSettings, here: Data | None) -> list[str]:
    """Return how well each column of this site's table fits; empty if no trainer is installed to read the table."""
    try:
        matching = importlib.import_module("appliance.trainer.tabular.schema_check")
    except ModuleNotFoundError:
        return []
    found: list[str] = matching.match_report(task, here)
    return found


@study.command()
@config_option
@NAME
@click.option("--digest", default="", help="Approve only what study show has shown under this digest.")
def approve(file: Path, name: str, digest: str) -> None:
    """Let a study use this site's data. Look at it before: p2pfl-node study show NAME."""
    approval.decide(file, name, approves=True, digest=digest)
    click.echo(f"this site takes part in {name}: {NodeApi(load(file).state).study(name).view.text}")


@study.command()
@config_option
@NAME
def refuse(file: Path, name: str) -> None:
    """Keep a study from this site's data, from now on. It may have been approved before."""
    approval.decide(file, name, approves=False)
    click.echo(f"this site takes no part in {name}; updates that it has sent stay in the models")


def _steering(to: str, text: str, done: str) -> None:
    """Add a command that steers a study."""

    @study.command(name=to, help=text)
    @config_option
    @NAME
    def steer(file: Path, name: str) -> None:
        api = NodeApi(load(file).state)
        api.ask(msgspec.convert({"type": "Steer", "study": name, "to": to}, SetStudyState))
        click.echo(done.format(name))


_steering("pause", "Have a study wait; the next one in the queue trains meanwhile.", "the study {} is paused")
_steering("resume", "Let a paused study go on when it is its turn.", "the study {} goes on when it is its turn")
_steering("stop", "End a study for good. Its models stay.", "the study {} is finished")


@study.command()
@config_option
@NAME
@click.confirmation_option(prompt="This removes all models of the study on every node. Go on?")
def delete(file: Path, name: str) -> None:
    """Delete a study, its lineage and its models on every node."""
    NodeApi(load(file).state).ask(SetStudyState(name, "delete"))
    click.echo(f"the study {name} is deleted")
