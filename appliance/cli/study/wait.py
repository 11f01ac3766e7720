"""``p2pfl-node study wait`` and ``study start --wait``: waits for a node to be ready, and for a study to finish."""

import contextlib
import math
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from pathlib import Path

import click

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_option, with_config
from appliance.cli.shared.progress import ProgressReporter, show_progress
from appliance.cli.shared.summary_output import print_best_model
from appliance.cli.study.code_failures import CodeFailureTimer
from appliance.cli.study.site_failures import print_failures, warn_of_never_trained
from appliance.common.absence_reasons import format_names
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import StudyName
from appliance.common.problems.faults import SUSPECT_DATA
from appliance.common.problems.studies import DIFFERING_BUFFER
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.config.config import load
from appliance.node.status.formatting import (
    APPROVAL_GRACE_S,
    describe_absent_sites,
    describe_busy_sites,
    describe_command,
    describe_result,
    format_duration,
    format_steps,
    format_study_metric,
    format_time_left,
    with_privacy,
)
from appliance.node.status.study_diagnostics import data_problems
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.proposals import await_start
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
FAILURE_REPORT_S = 3.0
"""The time allowed for a site that is missing to report how its code has failed."""
INTERRUPTED_STATUS = 130
_TRAINER = "this site's trainer"

_Notices = dict[object, list[str]]
"""The lines of each notice, by its key."""


@click.command(
    cls=Command,
    short_help="Follow a study until it finishes.",
    examples={"Follow the study risk": "p2pfl-node study wait risk"},
)
@config_option
@click.argument("name")
@click.option("--require-sites", is_flag=True, help="Also exit with 1 if a named site has never trained.")
def wait(file: Path, name: str, *, require_sites: bool) -> None:
    """Show a study's progress until it finishes, then print its best model's result, or how to see an analysis's.

    Exits with 1 if the study pauses itself or is deleted, if it lacks a class of some site, if its code fails
    repeatedly at every site, or if an analysis fails or is stopped, or a ServerApp fails. Ctrl-C leaves the study
    running.
    """
    api = NodeApi(load(file).state)
    with explain_interrupt(f"stopped waiting; this does not affect the study {name}"):
        deadline = time.monotonic() + READY_TIMEOUT_S
        _wait_for_node(api, name, deadline, lambda status: _missing_for_lookup(status, name))

    view = follow_study(api, name)
    if require_sites and view.never_trained:
        raise OperatorError(f"the study {name} has finished without {format_names(view.never_trained)}")


@contextlib.contextmanager
def explain_interrupt(message: str) -> Iterator[None]:
    """On Ctrl-C, print a message and exit with the shell's status for SIGINT."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(message, err=True)
        raise SystemExit(INTERRUPTED_STATUS) from None


def start_when_ready(api: NodeApi, study: Study, start: Callable[[], None], *, skips_first_study: bool = False) -> None:
    """Call ``start`` once the node can start a study, and again if it failed because the node no longer could.

    Args:
        skips_first_study: do not wait for the cluster's first study to start.
    """
    find_missing = _missing_leader_or_trainer if skips_first_study else _missing_for_start
    deadline = time.monotonic() + READY_TIMEOUT_S
    status = _wait_for_node(api, study.name, deadline, find_missing)
    is_new_name = _find_study(status, study.name) is None

    while True:
        try:
            start()
        except OperatorError as error:
            if not _is_transient(error, api, find_missing) or time.monotonic() >= deadline:
                raise
        else:
            return

        status = _wait_for_node(api, study.name, deadline, find_missing)
        has_appeared = is_new_name and _find_study(status, study.name) is not None
        if has_appeared and api.study(study.name).digest == study.digest:
            return  # the earlier attempt has started the study, and only its reply was lost


def _is_transient(error: OperatorError, api: NodeApi, find_missing: Callable[[Status], str]) -> bool:
    """Return whether a request has failed because the node is gone, or is no longer ready."""
    if isinstance(error, NodeGoneError):
        return True
    _, missing = _poll(api, find_missing)
    return bool(missing)


def run_on_trainer(api: NodeApi, request: Callable[[], None], *, gives_up: bool) -> None:
    """Run a request that blocks until this site's trainer has answered, and report if it is missing or hangs.

    Args:
        gives_up: raise OperatorError if no trainer runs for ``READY_TIMEOUT_S``.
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
    deadline: float | None = None  # set while no trainer runs
    logged_hang = ""
    with show_progress("waiting for the trainer") as progress:
        thread.start()
        while not futures.wait([result], timeout=TRAINER_POLL_INTERVAL_S).done:
            status, missing = _poll(api, _missing_leader_or_trainer)
            hang = _find_hang(status)
            if hang and hang != logged_hang:
                logged_hang = hang
                progress.log(hang)

            if missing != _TRAINER:
                deadline = None
            elif deadline is None:
                deadline = time.monotonic() + READY_TIMEOUT_S
                progress.log(f"waiting for {_TRAINER}, which is not running; see p2pfl-node status")
            elif gives_up and time.monotonic() >= deadline:
                raise OperatorError(
                    f"gave up waiting for {_TRAINER}: start p2pfl-node trainer, or your training script, and try again"
                )

    result.result()  # raises the request's error


def _find_hang(status: Status | NodeGoneError) -> str:
    """Return what the status says about a program that hangs at this site; empty if none does."""
    if isinstance(status, NodeGoneError):
        return ""
    for problem in status.problems:
        if problem.kind == "fault-hang" and problem.node == status.node:
            return problem.what
    return ""


def await_automatic_approvals(api: NodeApi, name: StudyName) -> StudyView:
    """Return a new study's view, once it has enough approvals or the automatic ones have had time to arrive."""
    deadline = time.monotonic() + AUTOMATIC_APPROVAL_S
    view = api.study(name).view
    while view.lacks and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S / 5)
        view = api.study(name).view
    return view


def _missing_leader_or_trainer(status: Status) -> str:
    """Return what a node lacks to start a study; empty if nothing, or if waiting would not help."""
    if not status.is_member:
        return ""
    if status.leader is None:
        return "a leader"

    node = status.nodes.get(status.node)
    if node is not None and node.lacks == "trainer":
        return _TRAINER
    return ""


def _missing_for_start(status: Status) -> str:
    """Return what a node lacks to start a study, which may be the cluster's first study; empty if nothing.

    The cluster would skip its first study if another study preceded it.
    """
    if missing := _missing_leader_or_trainer(status):
        return missing
    if not status.is_member or "study" in status.fault_areas:
        return ""  # waiting would not help
    if status.is_beginning:
        return "the cluster to start its first study"
    return ""


def _missing_for_lookup(status: Status, name: StudyName) -> str:
    """Return what a node lacks to tell whether a study exists; empty if it can."""
    if _find_study(status, name) is not None or not status.is_member:
        return ""
    if status.leader is None or status.is_beginning:
        return _missing_for_start(status)
    return _missing_catch_up(status)


def _missing_catch_up(status: Status) -> str:
    """Return what to wait for if a node's studies may be outdated; otherwise an empty string."""
    if status.ready and status.leader_since_s >= CATCH_UP_S:
        return ""
    return "the node to catch up"


def _poll(
    api: NodeApi, find_missing: Callable[[Status], str], name: StudyName = ""
) -> tuple[Status | NodeGoneError, str]:
    """Return the node's status, or the error if it does not respond, and what to wait for, which may be empty.

    The status omits most finished studies, but not the study ``name``.
    """
    try:
        status = api.status(name)
    except NodeGoneError as error:
        return error, "the node to start"
    return status, find_missing(status)


def _wait_for_node(api: NodeApi, name: StudyName, deadline: float, find_missing: Callable[[Status], str]) -> Status:
    """Return the node's status once ``find_missing`` returns "". Raises OperatorError at the deadline."""
    reported = ""
    with show_progress("contacting the node") as progress:
        while True:
            status, missing = _poll(api, find_missing, name)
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


def follow_study(api: NodeApi, name: StudyName) -> StudyView:
    """Follow a study until it finishes, print its result, and return its view. Raises OperatorError if it can't."""
    interrupted = with_config(f"the study {name} continues; to follow it again: p2pfl-node study wait {name}")
    with explain_interrupt(interrupted), show_progress(name, prints_lines=True) as progress:
        await_start(api, name, on_wait=lambda proposal: _log_proposal(progress, proposal))
        started_at = api.study(name).at
        view = _poll_until_finished(api, name, progress)
        if api.study(name).at != started_at:
            raise OperatorError(f"the study {name} was deleted, and another one with its name was started")

    if not view.kind.has_model:
        _require_analysis_result(view)
    if view.is_summing:
        raise OperatorError(f"the study {name} has ended before its first round: {view.cause}")
    _print_outcome(api, view)
    if view.server_app == "failed":
        raise OperatorError(f"the ServerApp of {name} did not follow it to its end")
    return view


def _log_proposal(progress: ProgressReporter, view: StudyView) -> None:
    progress.log(f"{view.name} {view.text}")
    for line in describe_command(view).splitlines():
        progress.log(with_config(f"  {line}"))


def _require_analysis_result(view: StudyView) -> None:
    """Raise OperatorError if a finished analysis has failed, or has no result."""
    if view.has_result and not view.has_failed:
        return

    outcome = "has failed" if view.has_failed else "has no result"
    message = f"the analysis {view.name} {outcome}: {view.cause}"
    if view.has_result:
        message += "; " + with_config(describe_result(view))
    raise OperatorError(message)


def _print_outcome(api: NodeApi, view: StudyView) -> None:
    if view.has_result:
        click.echo(with_config(f"{view.name} finished; {describe_result(view)}"))
    else:
        click.echo(wrap(escape_unprintable(f"{view.name} {view.text}"), indent=2, width=80))
        _print_model(api, view)

    for note in view.notes:
        click.echo(wrap(escape_unprintable(note), indent=2, width=80), err=True)
    if absent := describe_absent_sites(view):
        click.echo(textwrap.fill(absent, width=80, subsequent_indent="  ", break_on_hyphens=False))
    if view.failures:
        print_failures(view, api.active_status().node)
    warn_of_never_trained(view)


def _print_model(api: NodeApi, view: StudyView) -> None:
    if view.best is not None:
        print_best_model(api, view)
    elif view.model is not None and (view.data.validation_changes or view.has_unchanged_weights):
        click.echo(f"latest model: version {view.model.version}")  # a note says why none is the best
    elif view.model is not None and view.is_without_metrics:
        click.echo(f"latest model: version {view.model.version}")
    elif view.model is not None:
        click.echo(f"latest model: version {view.model.version}; no trained model was evaluated, so none is the best")


def _poll_until_finished(api: NodeApi, name: StudyName, progress: ProgressReporter) -> StudyView:
    reported: _Notices = {}
    failure_timer = CodeFailureTimer()
    responded_at = time.monotonic()
    while True:
        try:
            status = api.status(name)
        except NodeGoneError as error:
            if time.monotonic() >= responded_at + RESTART_TIMEOUT_S:
                raise OperatorError(f"{error} To follow the study again: p2pfl-node study wait {name}") from None
            notices: _Notices = {"node": ["the node does not respond; waiting for it to restart"]}
            progress.update(f"waiting for the node, for at most {format_duration(RESTART_TIMEOUT_S)}")
        else:
            responded_at = time.monotonic()
            view = _find_study(status, name)
            _require_known_classes(status, name)
            if view is not None and _is_over(status, view):
                _log_new_notices(progress, dict(_data_notices(status, name)), reported)
                return view
            _require_can_finish(status, name, view)

            notices = {}
            if view is not None:
                failure_timer.require_working_code(status, view, responded_at)
                notices = dict(_notices(status, view))
                _update_bar(progress, view, _format_own_steps(status, view))

        _log_new_notices(progress, notices, reported)
        reported = notices
        time.sleep(POLL_INTERVAL_S)


def _log_new_notices(progress: ProgressReporter, notices: _Notices, reported: _Notices) -> None:
    for key, lines in notices.items():
        if key not in reported:
            for line in lines:
                progress.log(with_config(line))


def _is_over(status: Status, view: StudyView) -> bool:
    """Return whether a study is finished, and no ServerApp or script remains to be waited for."""
    if view.state != "finished":
        return False
    if view.is_script_running:  # the trainer ends it unless it advances
        return False
    if view.server_app != "running":
        return True
    return _missing_leader_or_trainer(status) == _TRAINER  # without a trainer, the ServerApp can't continue


def _find_study(status: Status, name: StudyName) -> StudyView | None:
    for view in status.studies:
        if view.name == name:
            return view
    return None


def _require_known_classes(status: Status, name: StudyName) -> None:
    """Raise OperatorError if a site's data has a class that the study lacks.

    The other sites may be able to finish, but their model would never predict that class.
    """
    problems = [problem for problem in data_problems(name, status.nodes) if problem.kind == "unknown-class"]
    if not problems:
        return

    view = _find_study(status, name)
    if view is not None and view.lacks:
        return  # the site can map the class before the study begins

    sentences = [problem.what for problem in problems]
    sentences.append(problems[0].todo)
    if view is not None and view.state != "finished":
        sentences.append(with_config(f"To stop it: p2pfl-node study stop {name}"))
    raise OperatorError(" ".join(sentences))


def _require_can_finish(status: Status, name: StudyName, view: StudyView | None) -> None:
    if not status.is_member:
        raise OperatorError(f"{status.node} is not a member of the cluster; follow the study on another node")
    if _missing_catch_up(status):
        return

    if view is None:
        raise OperatorError(f"the study {name} was deleted")
    if view.is_preempted:
        raise OperatorError(f"the study {name} {view.text}; to continue: {with_config(view.command)}")
    for problem in view.problems:
        if problem.kind in ("study-paused", "server-app-failed"):
            raise OperatorError(f"{problem.what} {problem.todo} To resume: {with_config(problem.command)}")
    _require_same_buffers(view)


def _require_same_buffers(view: StudyView) -> None:
    """Raise OperatorError if too few sites have the starting site's buffers."""
    problems = [problem for problem in view.problems if problem.kind == DIFFERING_BUFFER.kind]
    able = view.training_sites(view.sites) - {problem.node for problem in problems}
    if problems and len(able) < view.needs:
        stop = with_config(f"To stop it: p2pfl-node study stop {view.name}")
        raise OperatorError(f"{problems[0].what} {problems[0].todo} {stop}", kind=DIFFERING_BUFFER.kind)


def _notices(status: Status, view: StudyView) -> Iterator[tuple[object, list[str]]]:
    """Yield a key and the lines of each notice: a problem that concerns the study, or what the study waits for.

    A notice is printed once, when its key appears.
    """
    for problem in status.distinct_problems:
        if _needs_notice(problem, status, view):
            yield problem.key, _describe_problem(problem)
    yield from _data_notices(status, view.name)
    for text in view.notices:
        yield text, _wrap_prose(text)

    if view.grace_left_s:
        yield ("grace", *view.grace_left_s), [f"{view.name} is {_describe_grace(view)}"]

    if wait := view.extended_wait:
        lines = _wrap_prose(f"{view.name}: {wait.text}")
        if wait.advice:
            lines += _wrap_prose(wait.advice, prefix="  ")
        yield ("extended", wait.advice), lines

    if view.lacks and view.age_s < APPROVAL_GRACE_S:
        return  # the progress bar shows the missing approvals, and automatic approvals are about to arrive
    if view.command:
        parts = [view.text]
        if view.lacks:
            parts.append(view.approvals)
        state = "; ".join(part for part in parts if part)
        commands = [f"  {line}" for line in describe_command(view).splitlines()]
        yield state, [f"{view.name} {state}", *commands]
    elif view.kind.needs_all_sites and view.absent_sites("hours"):
        yield view.text, [f"{view.name} {view.text}", "  It continues within trainer.hours of that site's node.toml."]
    elif view.state == "training" and view.is_endless:
        yield "endless", [f"{view.name} has no last round; to end it: p2pfl-node study stop {view.name}"]


def _data_notices(status: Status, name: StudyName) -> Iterator[tuple[object, list[str]]]:
    """Yield the warning about this site's data, if this study has found something."""
    for problem in status.problems:
        if problem.kind == SUSPECT_DATA.kind and name in status.suspect_data_studies:
            yield problem.key, _describe_problem(problem)


def _needs_notice(problem: ProblemView, status: Status, view: StudyView) -> bool:
    if problem.kind == SUSPECT_DATA.kind:
        return False  # see ``_data_notices``
    if problem.kind in ("approvals", "queue-blocked"):
        return False  # the notice about the study's state already describes these waits
    if problem.kind == "site-task" and problem.since_s is not None and problem.since_s < FAILURE_REPORT_S:
        return False  # a problem that names the exception may be about to replace it
    if problem.kind == "site-stopped" and problem.node == status.node:
        return False  # the leader's round may still list this node as absent after its restart
    return problem.study in (None, view.name) or problem.stops


def _describe_problem(problem: ProblemView) -> list[str]:
    lines = [*_wrap_prose(problem.what), *_wrap_prose(problem.todo, prefix="  ")]
    if problem.command:
        lines.append(f"  On {problem.on}: {problem.command}")
    return lines


def _wrap_prose(text: str, prefix: str = "") -> list[str]:
    """Return a text's lines. A text with a command stays on one line, so that the command can be copied."""
    if "p2pfl-node " in text:
        return [prefix + text]
    return wrap(escape_unprintable(text), prefix, indent=2).splitlines()


def _describe_grace(view: StudyView) -> str:
    """Describe the wait for sites that are down; empty if the round waits for none."""
    if not view.grace_left_s:
        return ""
    left_s = math.ceil(max(view.grace_left_s.values()))
    return f"waiting for {format_names(view.grace_left_s)} (grace period: {format_duration(left_s)} left)"


def _format_own_steps(status: Status, view: StudyView) -> str:
    """Format this site's steps, unless they belong to another study."""
    own = status.nodes.get(status.node)
    if own is not None and own.training not in (None, view.name):
        return ""
    return format_steps(status)


def _update_bar(progress: ProgressReporter, view: StudyView, own_steps: str) -> None:
    if view.state == "finished":
        program = "the script's end" if view.is_script_running else "the ServerApp"
        progress.update(f"waiting for {program}")
        return
    if view.state != "training" or not view.kind.has_model:
        progress.update(view.step or with_privacy(view.phrase, view.privacy))
        return

    if view.is_ending:
        step = "the final evaluation"
    else:
        step = view.step or view.phrase
    wait = _describe_grace(view) or describe_busy_sites(view.sites)
    parts = (step, own_steps, wait or format_time_left(view), format_study_metric(view))
    text = ", ".join(part for part in parts if part)
    progress.update(text, view.trained_rounds, view.max_rounds or None)
