"""``p2pfl-node study wait`` and ``study start --wait``: waits for a node to be ready, and for a study to finish."""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from pathlib import Path

import click

from appliance.cli.shared.options import config_option, with_config
from appliance.cli.shared.progress import ProgressReporter, show_progress
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import StudyName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import load
from appliance.node.status.formatting import (
    APPROVAL_GRACE_S,
    describe_command,
    describe_result,
    format_duration,
    format_study_metric,
    format_time_left,
    with_privacy,
)
from appliance.node.status.study_diagnostics import data_problems
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyView

POLL_INTERVAL_S = 0.5
READY_TIMEOUT_S = 120.0
"""The time allowed for a node to start, elect a leader and load its trainer."""
RESTART_TIMEOUT_S = 600.0
"""The time for which the node may be unavailable while a study is followed."""
CATCH_UP_S = 5.0
"""The time allowed for a node that has found its leader to apply the log. Until then, its studies may be outdated."""
AUTOMATIC_APPROVAL_S = 3.0
TRAINER_POLL_INTERVAL_S = 2.0
INTERRUPTED_STATUS = 130
_TRAINER = "this site's trainer"


@click.command(short_help="Follow a study until it finishes.")
@config_option
@click.argument("name")
def wait(file: Path, name: str) -> None:
    """Show a study's progress until it finishes, then print its best model, or how to see its result.

    Exits with 1 if the study pauses itself or is deleted, if it lacks a class of some site, or if an analysis fails or
    is stopped, or a ServerApp fails. Ctrl-C leaves the study running.
    """
    api = NodeApi(load(file).state)
    with explain_interrupt(f"stopped waiting; this does not affect the study {name}"):
        _wait_for_node(api, time.monotonic() + READY_TIMEOUT_S, lambda status: _why_unknown(status, name))
    follow_study(api, name)


@contextlib.contextmanager
def explain_interrupt(message: str) -> Iterator[None]:
    """On Ctrl-C, print a message and exit with the shell's status for SIGINT."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(message, err=True)
        raise SystemExit(INTERRUPTED_STATUS) from None


def start_when_ready(api: NodeApi, study: Study, start: Callable[[], None], *, skips_first: bool = False) -> None:
    """Call ``start`` once the node can start a study, and again if it failed because the node no longer could.

    ``skips_first``: do not wait for the cluster's first study to start.
    """
    why_not_ready = _why_no_trainer if skips_first else _why_not_ready
    deadline, is_retry = time.monotonic() + READY_TIMEOUT_S, False
    existed: bool | None = None
    while True:
        status = _wait_for_node(api, deadline, why_not_ready)
        exists = _find_study(status, study.name) is not None
        existed = exists if existed is None else existed
        if is_retry and exists and not existed and api.study(study.name).digest == study.digest:
            return  # only the reply was lost
        try:
            start()
        except OperatorError as error:
            is_retry = isinstance(error, NodeGoneError) or bool(_poll(api, why_not_ready)[1])
            if not is_retry or time.monotonic() >= deadline:
                raise
        else:
            return


def run_on_trainer(api: NodeApi, request: Callable[[], None], *, gives_up: bool) -> None:
    """Run a request that blocks until this site's trainer has answered, and report if no trainer is running.

    Args:
        gives_up: raise OperatorError if none runs for ``READY_TIMEOUT_S``. The node keeps the request.
    """
    result: futures.Future[None] = futures.Future()

    def run() -> None:
        try:
            request()
        except Exception as error:
            result.set_exception(error)
        else:
            result.set_result(None)

    # A daemon thread, because an executor would make Ctrl-C wait for the request.
    thread = threading.Thread(target=run, daemon=True)
    deadline = math.inf
    with show_progress("waiting for the trainer") as progress:
        thread.start()
        while not futures.wait([result], TRAINER_POLL_INTERVAL_S).done:
            if _poll(api, _why_no_trainer)[1] != _TRAINER:
                deadline = math.inf
            elif deadline == math.inf:
                deadline = time.monotonic() + READY_TIMEOUT_S
                progress.log(f"waiting for {_TRAINER}, which is not running; see p2pfl-node status")
            elif gives_up and time.monotonic() >= deadline:
                raise OperatorError(
                    f"gave up waiting for {_TRAINER}: start p2pfl-node trainer, or your training script; the study may "
                    "then still start, so check p2pfl-node study list"
                )
    result.result()


def await_automatic_approvals(api: NodeApi, name: StudyName) -> StudyView:
    """Return a new study's view, once it has enough approvals or the automatic ones have had time to arrive."""
    deadline = time.monotonic() + AUTOMATIC_APPROVAL_S
    while (view := api.study(name).view).lacks and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S / 5)
    return view


def _why_no_trainer(status: Status) -> str:
    """Return what a node lacks to start a study; empty if nothing, or if waiting would not help."""
    if not status.is_member:
        return ""
    if status.leader is None:
        return "a leader"
    return _TRAINER if status.node in status.nodes and status.nodes[status.node].lacks == "trainer" else ""


def _why_not_ready(status: Status) -> str:
    """Like ``_why_no_trainer``, but also wait for the first study, which is skipped if another precedes it."""
    is_pending = status.is_member and status.is_beginning and "study" not in status.fault_areas
    return _why_no_trainer(status) or ("the cluster to start its first study" if is_pending else "")


def _why_unknown(status: Status, name: StudyName) -> str:
    """Return what a node lacks to tell whether a study exists; empty if it can."""
    if _find_study(status, name) is not None or not status.is_member:
        return ""
    return _why_not_ready(status) if status.leader is None or status.is_beginning else _why_outdated(status)


def _why_outdated(status: Status) -> str:
    return "" if status.ready and status.leader_since_s >= CATCH_UP_S else "the node to catch up"


def _poll(api: NodeApi, lacks: Callable[[Status], str]) -> tuple[Status | NodeGoneError, str]:
    try:
        status = api.status()
    except NodeGoneError as error:
        return error, "the node to start"
    return status, lacks(status)


def _wait_for_node(api: NodeApi, deadline: float, lacks: Callable[[Status], str]) -> Status:
    """Return the node's status once it ``lacks`` nothing. Raises OperatorError at the deadline."""
    reported = ""
    with show_progress("contacting the node") as progress:
        while True:
            status, missing = _poll(api, lacks)
            if isinstance(status, Status) and not missing:
                return status
            if time.monotonic() >= deadline:
                remedy = "see p2pfl-node status" if isinstance(status, Status) else status
                raise OperatorError(f"gave up waiting for {missing} after {format_duration(READY_TIMEOUT_S)}: {remedy}")
            if missing != reported:
                progress.log(f"waiting for {missing}")
                progress.update(f"giving up after {format_duration(READY_TIMEOUT_S)}")
            reported = missing
            time.sleep(POLL_INTERVAL_S)


def follow_study(api: NodeApi, name: StudyName) -> None:
    """Show a study's progress until it finishes, and print its result. Raises OperatorError if it can't finish."""
    interrupted = with_config(f"the study {name} continues; to follow it again: p2pfl-node study wait {name}")
    with explain_interrupt(interrupted), show_progress(name, prints_lines=True) as progress:
        started_at = api.study(name).at
        view = _poll_until_finished(api, name, progress)
        if api.study(name).at != started_at:
            raise OperatorError(f"the study {name} was deleted, and another one with its name was started")
    if not view.kind.has_model and (view.has_failed or not view.has_result):
        hint = f"; {with_config(describe_result(view))}" if view.has_result else ""
        raise OperatorError(
            f"the analysis {name} {'has failed' if view.has_failed else 'has no result'}: {view.cause}{hint}"
        )
    click.echo(escape_unprintable(f"{name} {view.text}"))
    if view.has_result:
        click.echo(with_config(describe_result(view)))
    elif view.best is not None:
        samples = f"on {view.best.metrics.samples:,} validation rows"
        click.echo(
            escape_unprintable(f"best model: version {view.best.version}, {format_study_metric(view)} {samples}")
        )
    elif view.model is not None:
        click.echo(f"latest model: version {view.model.version}; no trained model was evaluated, so none is the best")
    for note in view.notes:
        click.echo(escape_unprintable(note), err=True)
    if view.server_app == "failed":
        raise OperatorError(f"the ServerApp of {name} did not follow it to its end")


def _poll_until_finished(api: NodeApi, name: StudyName, progress: ProgressReporter) -> StudyView:
    reported: dict[object, list[str]] = {}
    responded_at = time.monotonic()
    while True:
        try:
            status = api.status()
        except NodeGoneError as error:
            if time.monotonic() >= responded_at + RESTART_TIMEOUT_S:
                raise OperatorError(f"{error} To follow the study again: p2pfl-node study wait {name}") from None
            notices: dict[object, list[str]] = {"node": ["the node does not respond; waiting for it to restart"]}
            progress.update(f"waiting for the node, for at most {format_duration(RESTART_TIMEOUT_S)}")
        else:
            responded_at, view = time.monotonic(), _find_study(status, name)
            _require_known_classes(status, name)
            if view is not None and view.state == "finished" and not _awaits_server_app(status, view):
                return view
            _require_can_finish(status, name, view)
            notices = {} if view is None else dict(_notices(status, view))
            if view is not None:
                _update_bar(progress, view)
        for line in (line for key, lines in notices.items() if key not in reported for line in lines):
            progress.log(with_config(line))
        reported = notices
        time.sleep(POLL_INTERVAL_S)


def _awaits_server_app(status: Status, view: StudyView) -> bool:
    return view.server_app == "running" and _why_no_trainer(status) != _TRAINER


def _find_study(status: Status, name: StudyName) -> StudyView | None:
    return next((view for view in status.studies if view.name == name), None)


def _require_known_classes(status: Status, name: StudyName) -> None:
    """Raise OperatorError even if the other sites could finish: their model would never predict that class."""
    if found := [each for each in data_problems(name, status.nodes) if each.kind == "unknown-class"]:
        view = _find_study(status, name)
        stop = [with_config(f"To stop it: p2pfl-node study stop {name}")] if view and view.state != "finished" else []
        raise OperatorError(" ".join([*(each.what for each in found), found[0].todo, *stop]))


def _require_can_finish(status: Status, name: StudyName, view: StudyView | None) -> None:
    if not status.is_member:
        raise OperatorError(f"{status.node} is not a member of the cluster; follow the study on another node")
    if _why_outdated(status):
        return
    if view is None:
        raise OperatorError(f"the study {name} was deleted")
    if view.is_preempted:
        raise OperatorError(f"the study {name} {view.text}; to continue: {with_config(view.command)}")
    for problem in view.problems:
        if problem.kind in ("study-paused", "server-app-failed"):
            raise OperatorError(f"{problem.what} {problem.todo} To resume: {with_config(problem.command)}")


def _notices(status: Status, view: StudyView) -> Iterator[tuple[object, list[str]]]:
    """Yield what the study waits for, and the problems that concern it. Each is printed once, when its key appears."""
    problems = [each for each in status.problems if each.study in (None, view.name) or each.stops]
    problems = [each for each in problems if each.kind not in ("approvals", "queue-blocked")]  # the state has these
    # The leader's round may still list this node as absent after its restart.
    problems = [each for each in problems if (each.kind, each.node) != ("site-stopped", status.node)]
    yield from ((problem.key, _describe_problem(problem)) for problem in problems)
    if view.lacks and view.age_s < APPROVAL_GRACE_S:
        return  # the bar shows it, and automatic approvals are about to arrive
    if view.command:
        state = "; ".join(filter(None, (view.text, view.approvals if view.lacks else "")))
        commands = [f"  {line}" for line in describe_command(view).splitlines()]
        yield state, [f"{view.name} {state}", *commands]
    elif view.kind.needs_all_sites and view.absent_sites("hours"):
        yield view.text, [f"{view.name} {view.text}", "  It continues within trainer.hours of that site's node.toml."]
    elif view.state == "training" and view.is_endless:
        yield "endless", [f"{view.name} has no last round; to end it: p2pfl-node study stop {view.name}"]


def _describe_problem(problem: ProblemView) -> list[str]:
    return [problem.what, f"  {problem.todo}", *([f"  On {problem.on}: {problem.command}"] if problem.command else [])]


def _update_bar(progress: ProgressReporter, view: StudyView) -> None:
    if view.state == "finished":
        progress.update("waiting for the ServerApp")
        return
    if view.state != "training" or not view.kind.has_model:
        progress.update(view.step or with_privacy(view.phrase, view.privacy))
        return
    step = "the final evaluation" if view.is_ending else view.step or view.phrase
    text = ", ".join(filter(None, (step, format_time_left(view), format_study_metric(view))))
    progress.update(text, view.trained_rounds, view.max_rounds or None)
