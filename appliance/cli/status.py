"""``p2pfl-node status`` and ``resign``."""

import contextlib
import sys
import textwrap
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

from appliance.cli.shared.options import config_option, with_config
from appliance.cli.shared.rendering import console, details_grid, table
from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.node.status.formatting import (
    describe_command,
    describe_result,
    describe_study,
    format_duration,
    format_member_change,
    format_member_request,
    format_study_metric,
    format_time_left,
)
from appliance.sdk.client import NodeApi
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyView

REFRESH_INTERVAL_S = 1.0
MAX_FINISHED_STUDIES = 3
RESIGN_TIMEOUT_S = 15.0
NOTICE_WIDTH = 64
"""Redirected output is not wrapped, and all rows are padded to the longest."""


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
    with Live(console=out, auto_refresh=False) if sys.stdout.isatty() else contextlib.nullcontext() as live:
        while True:
            rendered = _render_status_or_error(api)
            if live is None:
                out.print(rendered, "", sep="\n")
            else:
                live.update(rendered, refresh=True)
            time.sleep(REFRESH_INTERVAL_S)


def _render_status_or_error(api: NodeApi) -> RenderableType:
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
    leader_text = "No leader." if state.leader is None else f"{state.leader} is the leader."
    leader_text = leader_text if state.is_member else f"{state.node} is not a member."
    style = "bold red" if state.problems else "bold" if state.leader is None or state.member_requests else "bold green"
    headline = Text.assemble((leader_text, "bold"), " ", (state.verdict, style))
    reporter = f"{state.node} of {state.cluster}"
    subtitle = Text(
        f"For {format_duration(state.leader_since_s)}, in term {state.term}. Reported by {reporter}.", style="dim"
    )
    counts = Text("   ").join(
        Text(f"{count} {name}", style="bold red" if count else "") for name, count in state.must_be_zero.items()
    )
    studies = () if brief else _render_studies(state)
    return Group(
        headline,
        subtitle,
        "",
        counts,
        "",
        *_render_problems(state),
        *_render_member_requests(state),
        _render_nodes(state),
        "",
        *studies,
        _render_details(state, brief=brief),
    )


def _render_problems(state: Status) -> Iterator[RenderableType]:
    for problem in state.problems:
        since = "" if problem.since_s is None else f" For {format_duration(problem.since_s)}."
        yield Text.assemble((problem.what, "red"), (since, "dim"))
        yield Padding.indent(Text(problem.todo), 2)
        if problem.command:
            yield Padding.indent(Text.assemble(f"On {problem.on}: ", (with_config(problem.command), "bold")), 2)
        yield ""


def _render_member_requests(state: Status) -> Iterator[RenderableType]:
    for request in state.member_requests:
        text, *details = format_member_request(request)
        yield Text(f"{text}.", style="yellow")
        yield from (Padding.indent(Text(line), 2) for line in details)
        yield ""


def _render_nodes(state: Status) -> Table:
    grid = table("node", "role", "state")
    for name, node in state.nodes.items():
        role = "leader" if name == state.leader else "" if node.is_down else "follower"
        since = "" if node.since_s is None else f", for {format_duration(node.since_s)}"
        style = {"missing": "red", "resting": "dim"}.get(node.state, "")
        grid.add_row(Text(name), Text(role, style="bold" if role == "leader" else ""), Text(node.text + since, style))
    return grid


def _render_studies(state: Status) -> Iterator[RenderableType]:
    """Yield a table of unfinished and recently finished studies, or nothing if the only study is training."""
    if [study.state for study in state.studies] in ([], ["training"]):
        return
    finished = [study for study in state.studies if study.state == "finished"]
    grid = table("study", "state")
    for study in [
        *(study for study in state.studies if study not in finished),
        *finished[: -MAX_FINISHED_STUDIES - 1 : -1],
    ]:
        grid.add_row(
            Text(study.name),
            Text("; ".join(filter(None, (describe_study(study), study.approvals, _format_result(study))))),
        )
    yield grid
    explained = {problem.study for problem in state.problems if problem.command}
    for study in state.studies:
        if study.command and not study.is_preempted and study.name not in explained:
            yield Text(with_config(describe_command(study)))
    if finished and finished[-1].has_result:
        yield Text(with_config(describe_result(finished[-1])))
    if len(finished) > MAX_FINISHED_STUDIES:
        yield Text(f"{len(finished) - MAX_FINISHED_STUDIES} more finished: p2pfl-node study list", style="dim")
    yield ""


def _format_result(study: StudyView) -> str:
    if study.best is not None:
        return f"best version {study.best.version}, {format_study_metric(study)}"
    return "" if study.model is None else f"version {study.model.version}"


def _format_study_counts(studies: list[StudyView]) -> str:
    """Count studies by state, e.g. "1 training, 2 waiting, 5 finished"."""
    counts = Counter("running" if each.is_analysis and each.state == "training" else each.state for each in studies)
    return ", ".join(f"{count} {state}" for state, count in counts.most_common())


def _add_model_rows(grid: Table, state: Status, *, brief: bool) -> None:
    model = state.model
    if model is None:
        grid.add_row("latest model", "none committed yet")
    else:
        study_suffix = f" of {state.study}" if len(state.studies) > 1 else ""
        grid.add_row("latest model", f"{format_duration(model.committed_s)} ago, version {model.version}{study_suffix}")
        if not brief:
            grid.add_row("", model.digest.removeprefix("sha256:"))
    if state.quality is not None:
        grid.add_row(state.quality.name.lower(), f"{state.quality.value}; {state.quality.detail}")
        if state.quality.here:
            grid.add_row("", state.quality.local_score if brief else state.quality.here)
    grid.add_row("trend", Text(state.trend))


def _describe_participation(state: Status) -> Iterator[str]:
    """Yield a line for each site that was not in every round of the study that trained last."""
    for study in (each for each in state.studies if each.name == state.study):
        yield from (f"{site} {each.text}" for site, each in study.participation.items() if each.present < each.rounds)


def _render_details(state: Status, *, brief: bool) -> Table:
    grid = details_grid()
    if not state.studies or not all(study.is_analysis for study in state.studies):
        _add_model_rows(grid, state, brief=brief)
    time_left = "".join(
        f" {format_time_left(study).capitalize()}." for study in state.studies if study.left_s is not None
    )
    grid.add_row("activity", Text(state.underway + time_left))
    for wait in () if brief else state.waiting:
        remaining = "" if wait.until_s is None else f", {format_duration(wait.until_s)} left"
        grid.add_row(
            "", Text(f"{wait.who}: {wait.reason} (for {format_duration(wait.since_s)}{remaining})", style="dim")
        )
    if state.device and not brief:
        grid.add_row("device", Text(state.device))
    if brief and len(state.studies) > 1:
        grid.add_row("studies", _format_study_counts(state.studies))
    for index, text in enumerate(() if brief else _describe_participation(state)):
        grid.add_row("" if index else "rounds", Text(textwrap.fill(text, NOTICE_WIDTH, subsequent_indent="  ")))
    notes = [] if brief else next((study.notes for study in state.studies if study.name == state.study), [])
    for index, text in enumerate(notes):
        grid.add_row("" if index else "notes", Text(textwrap.fill(text, NOTICE_WIDTH)))
    versions = {name: node.version for name, node in state.nodes.items() if node.version is not None}
    if len(set(versions.values())) > 1:
        grid.add_row("versions", ", ".join(f"{name} runs {version}" for name, version in versions.items()))
    for index, text in enumerate(state.outlook[:1] if brief else state.outlook):
        grid.add_row("" if index else "resilience", Text(text))
    for index, change in enumerate(state.member_changes[-1:] if brief else state.member_changes):
        grid.add_row("" if index else "membership", Text(format_member_change(change)))
    if state.trust_notice and not brief:
        grid.add_row("trust", Text(textwrap.fill(state.trust_notice, NOTICE_WIDTH)))
    return grid


@click.command(short_help="Transfer leadership to another node.")
@config_option
def resign(file: Path) -> None:
    """Ask the leader to step down, and wait until another node is elected."""
    api = NodeApi(load(file).state)
    before = api.status()
    api.resign()
    deadline = time.monotonic() + RESIGN_TIMEOUT_S
    while time.monotonic() < deadline:
        current = api.status()
        if current.leader is not None and current.term > before.term:
            click.echo(f"leadership transferred from {before.leader} to {current.leader} (term {current.term})")
            return
        time.sleep(REFRESH_INTERVAL_S / 10)
    raise OperatorError(
        f"no new leader within {RESIGN_TIMEOUT_S:.0f} s; check p2pfl-node status, and retry on {before.leader} itself"
    )
