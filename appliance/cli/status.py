"""``p2pfl-node status`` and ``resign``."""

import contextlib
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
import msgspec
from rich.console import Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_option, with_config
from appliance.cli.shared.rendering import console, details_grid, table
from appliance.common.errors import DiskFullError, OperatorError
from appliance.common.problems import STATUS_COMMAND
from appliance.common.problems.cluster import ABSENCES, LOW_DISK
from appliance.common.problems.faults import ERRORS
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
    running_studies,
)
from appliance.sdk.client import NodeApi
from appliance.sdk.views.status import PLANNED_ABSENCE, Status
from appliance.sdk.views.studies import StudyView

REFRESH_INTERVAL_S = 1.0
MAX_FINISHED_STUDIES = 3
RESIGN_TIMEOUT_S = 15.0
NOTICE_WIDTH = 64
"""The width to which long details are wrapped. Rich does not wrap redirected output, and pads rows to the longest."""
_NO_LEADER_EXIT_CODE = 3
_NODE_STATE_STYLES = {"missing": "red", PLANNED_ABSENCE: "dim"}


@click.command(
    cls=Command,
    examples={"Watch the cluster while it trains": "p2pfl-node status --watch"},
)
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/status.")
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def status(file: Path, *, as_json: bool, watch: bool) -> None:
    """Show the status of the node and the cluster. Exits with 0 if there is a leader, and 3 if there is none."""
    api = NodeApi(load(file).state)
    if as_json:
        content = api.get("/v1/status")
        click.echo(content)
        state = msgspec.json.decode(content, type=Status)
    elif watch:
        with contextlib.suppress(KeyboardInterrupt):
            _watch(api)
        return
    else:
        state = _print_status(api, file)

    exit_code = 0 if state.ready else _NO_LEADER_EXIT_CODE
    raise SystemExit(exit_code)


def _print_status(api: NodeApi, file: Path) -> Status:
    """Print the status. If this site's disk is full, add the trainer's files, which the node can't read."""
    try:
        state = api.status()
    except OperatorError as error:
        if error.kind == DiskFullError.kind:  # the node is waiting for space
            _print_trainer_files(file)
        raise

    console().print(render(state))
    own_kinds = {problem.kind for problem in state.problems if problem.node == state.node}
    disk_kinds = {LOW_DISK.kind, ABSENCES["disk"].kind, ERRORS["checkpoint"].kind}
    if own_kinds & disk_kinds or DiskFullError.kind in state.failure_kinds.values():
        _print_trainer_files(file)
    return state


def _print_trainer_files(file: Path) -> None:
    from appliance.cli.study.files import print_remaining_files  # noqa: PLC0415 - status must start quickly

    print_remaining_files(file)


def _watch(api: NodeApi) -> None:
    """Print the status every second: updated in place on a terminal, appended otherwise."""
    out = console()
    with contextlib.ExitStack() as stack:
        live = None
        if sys.stdout.isatty():
            live = stack.enter_context(Live(console=out, auto_refresh=False))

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
    headline = _render_headline(state)
    reporter = f"{state.node} of {state.cluster}"
    subtitle = Text(
        f"For {format_duration(state.leader_since_s)}, in term {state.term}. Reported by {reporter}.", style="dim"
    )

    parts: list[RenderableType] = [headline, subtitle, "", _render_counts(state), ""]
    parts += _render_problems(state)
    parts += _render_member_requests(state)
    parts += [_render_nodes(state), ""]
    if not brief:
        parts += _render_studies(state)
    parts.append(_render_details(state, brief=brief))
    return Group(*parts)


def _render_headline(state: Status) -> Text:
    if not state.is_member:
        leader_text = f"{state.node} is not a member."
    elif state.leader is None:
        leader_text = "No leader."
    else:
        leader_text = f"{state.leader} is the leader."

    if state.distinct_problems:
        verdict_style = "bold red"
    elif state.leader is None or state.member_requests:
        verdict_style = "bold"
    else:
        verdict_style = "bold green"
    return Text.assemble((leader_text, "bold"), " ", (state.verdict, verdict_style))


def _render_counts(state: Status) -> Text:
    counts = []
    for name, count in state.must_be_zero.items():
        style = "bold red" if count else ""
        counts.append(Text(f"{count} {name}", style=style))
    return Text("   ").join(counts)


def _render_problems(state: Status) -> Iterator[RenderableType]:
    for problem in state.distinct_problems:
        since = ""
        if problem.since_s is not None:
            since = f" For {format_duration(problem.since_s)}."
        yield Text.assemble((problem.what, "red"), (since, "dim"))
        yield Padding.indent(Text(problem.todo), 2)
        is_this_command = problem.command == STATUS_COMMAND and problem.on == state.node
        if problem.command and not is_this_command:
            is_for_peer = problem.on in state.nodes and problem.on != state.node
            text = problem.command if is_for_peer else with_config(problem.command)
            command = Text.assemble(f"On {problem.on}: ", (text, "bold"))
            yield Padding.indent(command, 2)
        yield ""


def _render_member_requests(state: Status) -> Iterator[RenderableType]:
    for request in state.member_requests:
        text, *details = format_member_request(request)
        yield Text(f"{text}.", style="yellow")
        for line in details:
            yield Padding.indent(Text(line), 2)
        yield ""


def _render_nodes(state: Status) -> Table:
    grid = table("node", "role", "state")
    for name, node in state.nodes.items():
        if name == state.leader:
            role = Text("leader", style="bold")
        elif node.is_down:
            role = Text("")
        else:
            role = Text("follower")

        description = node.text
        if node.since_s is not None:
            description += f", for {format_duration(node.since_s)}"
        style = _NODE_STATE_STYLES.get(node.state, "")
        grid.add_row(Text(name), role, Text(description, style))
    return grid


def _render_studies(state: Status) -> Iterator[RenderableType]:
    """Yield a table of unfinished and recently finished studies, or nothing if the only study is training."""
    if not state.studies:
        return
    if len(state.studies) == 1 and state.studies[0].state == "training":
        return

    unfinished = [study for study in state.studies if study.state != "finished"]
    finished = [study for study in state.studies if study.state == "finished"]
    recently_finished = finished[-MAX_FINISHED_STUDIES:]
    grid = table("study", "state")
    for study in [*unfinished, *reversed(recently_finished)]:
        parts = [describe_study(study), study.approvals, _format_result(study)]
        summary = "; ".join(part for part in parts if part)
        grid.add_row(Text(study.name), Text(summary))
    yield grid

    explained = {problem.study for problem in state.distinct_problems if problem.command}
    for study in state.studies:
        if study.is_preempted or study.name in explained:
            continue
        if study.command:
            yield Text(with_config(describe_command(study)))
    if finished and finished[-1].has_result:
        yield Text(with_config(describe_result(finished[-1])))

    omitted = len(finished) - len(recently_finished)
    if omitted:
        yield Text(f"{omitted} more finished: p2pfl-node study list", style="dim")
    yield ""


def _format_result(study: StudyView) -> str:
    if study.best is not None:
        return f"best version {study.best.version}, {format_study_metric(study)}"
    if study.model is not None:
        return f"version {study.model.version}"
    return ""


def _format_study_counts(studies: list[StudyView]) -> str:
    """Count studies by state, e.g. "1 training, 2 waiting, 5 finished"."""
    counts: Counter[str] = Counter()
    for study in studies:
        if study.is_analysis and study.state == "training":
            counts["running"] += 1
        else:
            counts[study.state] += 1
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
            local_quality = state.quality.local_score if brief else state.quality.here
            grid.add_row("", local_quality)
    grid.add_row("trend", Text(state.trend))


def _detailed_studies(state: Status) -> list[tuple[StudyView, str]]:
    """Return the running studies if there are several, or else the one that trained last, each with a line prefix."""
    running = running_studies(state.studies)
    if len(running) > 1:
        return [(study, f"{study.name}: ") for study in running]
    return [(study, "") for study in state.studies if study.name == state.study]


def _describe_participation(state: Status) -> Iterator[str]:
    """Yield a line for each site that was not in every round of a study."""
    for study, prefix in _detailed_studies(state):
        for site, participation in study.participation.items():
            if participation.present < participation.rounds:
                yield f"{prefix}{site} {participation.text}"


def _render_details(state: Status, *, brief: bool) -> Table:
    grid = details_grid()
    has_only_analyses = bool(state.studies) and all(study.is_analysis for study in state.studies)
    if not has_only_analyses:
        _add_model_rows(grid, state, brief=brief)

    activity = state.underway
    running = running_studies(state.studies)
    for study in running:
        if study.left_s is not None and len(running) == 1:  # otherwise the table of studies has it
            time_left = format_time_left(study).capitalize()
            ends_with_command = "p2pfl-node " in activity and not activity.endswith(".")
            separator = "\n" if ends_with_command else " "
            activity += f"{separator}{time_left}."
    grid.add_row("activity", Text(activity))

    if not brief:
        _add_round_rows(grid, state)
    elif len(state.studies) > 1:
        grid.add_row("studies", _format_study_counts(state.studies))

    _add_cluster_rows(grid, state, brief=brief)
    return grid


def _add_round_rows(grid: Table, state: Status) -> None:
    """Add the current waits, the training device, and the studies' absences and notes."""
    for wait in state.waiting:
        duration = format_duration(wait.since_s)
        if wait.until_s is not None:
            duration += f", {format_duration(wait.until_s)} left"
        grid.add_row("", Text(f"{wait.who}: {wait.reason} (for {duration})", style="dim"))
    if state.device:
        grid.add_row("device", Text(state.device))

    absences = [textwrap.fill(text, NOTICE_WIDTH, subsequent_indent="  ") for text in _describe_participation(state)]
    _add_rows(grid, "rounds", absences)

    notes = []
    for study, prefix in _detailed_studies(state):
        notes += [textwrap.fill(prefix + note, NOTICE_WIDTH) for note in study.notes]
    _add_rows(grid, "notes", notes)


def _add_cluster_rows(grid: Table, state: Status, *, brief: bool) -> None:
    versions = {name: node.version for name, node in state.nodes.items() if node.version is not None}
    has_mixed_versions = len(set(versions.values())) > 1
    if has_mixed_versions:
        grid.add_row("versions", ", ".join(f"{name} runs {version}" for name, version in versions.items()))

    outlook = state.outlook
    changes = state.member_changes
    if brief:  # at most one row of each
        outlook = outlook[:1]
        changes = changes[-1:]
    _add_rows(grid, "resilience", outlook)
    _add_rows(grid, "membership", [format_member_change(change) for change in changes])

    if state.trust_notice and not brief:
        grid.add_row("trust", Text(textwrap.fill(state.trust_notice, NOTICE_WIDTH)))


def _add_rows(grid: Table, heading: str, texts: Iterable[str]) -> None:
    """Add a row for each text. Only the first row shows the heading."""
    for index, text in enumerate(texts):
        label = heading if index == 0 else ""
        grid.add_row(label, Text(text))


@click.command(
    cls=Command,
    examples={"Let another node lead": "p2pfl-node resign"},
)
@config_option
def resign(file: Path) -> None:
    """Ask the leader to step down, and wait for the next election. With raftos, it may be elected again."""
    api = NodeApi(load(file).state)
    before = api.status()
    api.resign()

    deadline = time.monotonic() + RESIGN_TIMEOUT_S
    while time.monotonic() < deadline:
        current = api.status()
        if current.leader is not None and current.term > before.term:
            if current.leader == before.leader:
                click.echo(f"{before.leader} has resigned, and was elected again (term {current.term})")
            else:
                click.echo(f"leadership transferred from {before.leader} to {current.leader} (term {current.term})")
            return
        time.sleep(REFRESH_INTERVAL_S / 10)
    raise OperatorError(
        f"no new leader within {RESIGN_TIMEOUT_S:.0f} s",
        remedy=f"check p2pfl-node status, and retry on {before.leader} itself",
    )
