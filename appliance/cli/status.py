"""``p2pfl-node status`` and ``resign``."""

import contextlib
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec
from rich.console import Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from appliance.cli.options import config_option
from appliance.cli.rendering import console, is_read_by_people, table
from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.operator.client import NodeApi
from appliance.operator.formatting import duration, in_short
from appliance.operator.views import Status, StudyView

REFRESH_S = 1.0
MOST_FINISHED = 3
RESIGN_WITHIN_S = 15.0


@click.command(short_help="Show the status of the node and the cluster.")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/status.")
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def status(file: Path, *, as_json: bool, watch: bool) -> None:
    """Show the status of the node and the cluster. Exits with 0 if there is a leader, and 3 if there is none."""
    api = NodeApi(load(file).state)
    if as_json:
        content = api.get("/v1/status")
        click.echo(content)
        raise SystemExit(0 if msgspec.json.decode(content, type=Status).ready else 3)
    if not watch:
        state = api.status()
        console().print(render(state))
        raise SystemExit(0 if state.ready else 3)
    with contextlib.suppress(KeyboardInterrupt):
        _watch(api)


def _watch(api: NodeApi) -> None:
    """Print the status every second: updated in place on a terminal, appended otherwise."""
    out = console()
    with Live(console=out, auto_refresh=False) if is_read_by_people() else contextlib.nullcontext() as live:
        while True:
            shown = _render_or_say(api)
            if live is None:
                out.print(shown, "", sep="\n")
            else:
                live.update(shown, refresh=True)
            time.sleep(REFRESH_S)


def _render_or_say(api: NodeApi) -> RenderableType:
    try:
        return render(api.status(), brief=True)
    except OperatorError as error:
        return Text(str(error), style="red")


def render(state: Status, *, brief: bool = False) -> RenderableType:
    """Render a status for an 80-column terminal, with the same content and wording as the web console.

    Args:
        brief: omit internal details, so that five nodes and one problem fit in 24 lines.
    """
    # Use ``Text`` so that strings from a peer or the OS are not interpreted as markup.
    who = "No leader." if state.leader is None else f"{state.leader} is the leader."
    who = who if state.is_member else f"{state.node} is not a member."
    style = "bold red" if state.problems else "bold" if state.leader is None else "bold green"
    head = Text.assemble((who, "bold"), " ", (state.verdict, style))
    where = f"{state.node} of {state.cluster}"
    seen = Text(f"For {duration(state.leader_since_s)}, in term {state.term}. Reported by {where}.", style="dim")
    counts = Text("   ").join(
        Text(f"{count} {name}", style="bold red" if count else "") for name, count in state.must_be_zero.items()
    )
    studies = () if brief else _studies(state)
    return Group(head, seen, "", counts, "", *_problems(state), _nodes(state), "", *studies, _facts(state, brief=brief))


def _problems(state: Status) -> Iterator[RenderableType]:
    for problem in state.problems:
        since = "" if problem.since_s is None else f" For {duration(problem.since_s)}."
        yield Text.assemble((problem.what, "red"), (since, "dim"))
        yield Padding.indent(Text(problem.todo), 2)
        if problem.command:
            yield Padding.indent(Text.assemble(f"On {problem.on}: ", (problem.command, "bold")), 2)
        yield ""


def _nodes(state: Status) -> Table:
    found = table("node", "role", "state")
    for name, node in state.nodes.items():
        role = "leader" if name == state.leader else "" if node.text == "is down" else "follower"
        since = "" if node.since_s is None else f", for {duration(node.since_s)}"
        style = {"missing": "red", "resting": "dim"}.get(node.state, "")
        found.add_row(Text(name), Text(role, style="bold" if role == "leader" else ""), Text(node.text + since, style))
    return found


def _studies(state: Status) -> Iterator[RenderableType]:
    """Yield a table of unfinished and recently finished studies, or nothing if the only study is training."""
    if [study.state for study in state.studies] in ([], ["training"]):
        return
    over = [study for study in state.studies if study.state == "finished"]
    found = table("study", "state")
    for study in [*(study for study in state.studies if study not in over), *over[: -MOST_FINISHED - 1 : -1]]:
        found.add_row(Text(study.name), Text("; ".join(filter(None, (study.text, study.approvals, _result(study))))))
    yield found
    if len(over) > MOST_FINISHED:
        yield Text(f"{len(over) - MOST_FINISHED} more finished: p2pfl-node study list", style="dim")
    yield ""


def _result(study: StudyView) -> str:
    version = "" if study.model is None else f"version {study.model.version}"
    return ", ".join(filter(None, (version, in_short(study))))


def _in_short(studies: list[StudyView]) -> str:
    """Count studies by state, e.g. "1 training, 2 waiting, 5 finished"."""
    counts = Counter(study.state for study in studies)
    return ", ".join(f"{count} {state}" for state, count in counts.most_common())


def _facts(state: Status, *, brief: bool) -> Table:
    found = Table.grid(padding=(0, 2))
    found.add_column(style="dim", no_wrap=True)
    found.add_column(overflow="fold")
    model = state.model
    if model is None:
        found.add_row("latest model", "none committed yet")
    else:
        of = f" of {state.study}" if len(state.studies) > 1 else ""
        found.add_row("latest model", f"{duration(model.committed_s)} ago, version {model.version}{of}")
        if not brief:
            found.add_row("", model.digest.removeprefix("sha256:"))
    if state.quality is not None:
        found.add_row(state.quality.name.lower(), f"{state.quality.value}; {state.quality.detail}")
        if state.quality.here:
            found.add_row("", state.quality.here.partition(";")[0] if brief else state.quality.here)
    found.add_row("trend", Text(state.trend))
    found.add_row("activity", Text(state.underway))
    for wait in () if brief else state.waiting:
        bound = "" if wait.until_s is None else f", {duration(wait.until_s)} left"
        found.add_row("", Text(f"{wait.who}: {wait.reason} (for {duration(wait.since_s)}{bound})", style="dim"))
    if brief and len(state.studies) > 1:
        found.add_row("studies", _in_short(state.studies))
    versions = {name: node.version for name, node in state.nodes.items() if node.version is not None}
    if len(set(versions.values())) > 1:
        found.add_row("versions", ", ".join(f"{name} runs {version}" for name, version in versions.items()))
    for number, text in enumerate(state.outlook[:1] if brief else state.outlook):
        found.add_row("" if number else "resilience", Text(text))
    return found


@click.command(short_help="Transfer leadership to another node.")
@config_option
def resign(file: Path) -> None:
    """Ask the leader to step down, and wait until another node is elected."""
    api = NodeApi(load(file).state)
    before = api.status()
    api.resign()
    end = time.monotonic() + RESIGN_WITHIN_S
    while time.monotonic() < end:
        now = api.status()
        if now.leader is not None and now.term > before.term:
            click.echo(f"leadership transferred from {before.leader} to {now.leader} (term {now.term})")
            return
        time.sleep(REFRESH_S / 10)
    raise OperatorError(
        f"no new leader within {RESIGN_WITHIN_S:.0f} s; check p2pfl-node status, and retry on {before.leader} itself"
    )
