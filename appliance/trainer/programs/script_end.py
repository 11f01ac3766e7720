"""Lets a script finish its personal epochs and the code after its loop, and tells the node how it has ended."""

import contextlib
import logging
import signal
import threading
from datetime import UTC, datetime

import msgspec

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.work_orders import ScriptReport, ScriptState
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.hangs import MAX_START_UP_S, HangWatch
from appliance.trainer.programs.own_model import OwnModel
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state, info_decoder

MIN_LIMIT_S = 10.0
"""A study with short rounds still leaves its script this long."""
TRAINS_PERSONAL_EPOCHS = "trains its personal epochs"
WAITS_FOR_HOURS = "waits for the training hours, to continue its personal epochs"
STOPPED = "was killed before its end, because the trainer was stopped"
SUPERSEDED = "was ended, because another revision of the study is in effect"
_POLL_INTERVAL_S = 0.5

_is_stopping = threading.Event()

log = logging.getLogger(__name__)


def report_script(site: Site, study: Study, state: ScriptState, text: str = "") -> None:
    report = ScriptReport(state=state, text=text)
    with contextlib.suppress(OperatorError):  # the node is down
        site.ask("PUT", f"/v1/programs/{study.digest}/state", msgspec.json.encode(report))


def is_outside_hours(site: Site) -> bool:
    """Return False also if the node can't tell."""
    try:
        policy = site.spare_time()
    except OperatorError:
        return False
    return policy["studies"] is not None and not policy["may_train"]


def finish_script(site: Site, program: Program, approvals: TrainerApprovals, own: OwnModel, hangs: HangWatch) -> str:
    """Wait for the script of a finished study. Return why it has failed or must be killed; otherwise ""."""
    study = program.study
    limit_s = max(study.rounds.deadline_s, MIN_LIMIT_S)
    log.info("study %s has finished; the code after its script's loop may run for %g s", study.name, limit_s)
    deadline = system_clock() + limit_s
    start_up_deadline = system_clock() + MAX_START_UP_S
    while True:
        status = program.wait(_POLL_INTERVAL_S)
        own.collect(program)
        if status == 0 and own.is_pending:
            own.discard_state()
            return "has left its loop during the personal epochs, so this site has no model of its own"
        if status == 0:
            return ""
        if status is not None:
            return f"failed after the study's end: {program.failure()}"

        if problem := _find_reason_to_kill(site, approvals, study):
            return problem

        activity = ""
        if own.is_pending:
            if is_outside_hours(site):
                return WAITS_FOR_HOURS
            if hangs.must_restart_without_work(own.read_advance(), system_clock()):
                program.kill()
                return "hung in its personal epochs, and was killed"
            deadline = system_clock() + limit_s
            activity = _describe_personal_epochs(own, hangs)
        elif own.has_yielded and system_clock() < start_up_deadline:  # it has yet to reach the end of its loop
            deadline = system_clock() + limit_s
        if system_clock() > deadline:
            return f"was killed {limit_s:g} s after the study's end; to give it more time, raise rounds.deadline_s"
        report_script(site, study, "running", activity)


def _find_reason_to_kill(site: Site, approvals: TrainerApprovals, study: Study) -> str:
    """Return why the script of a finished study may not run to its end; otherwise ""."""
    if _is_stopping.is_set():
        return STOPPED

    state = fetch_study_state(site, approvals, study)
    if state is LocalStudyState.SUPERSEDED:
        return SUPERSEDED
    if state is LocalStudyState.REFUSED:
        return "was killed before its end, because this site has refused the study"
    if state is LocalStudyState.ABSENT or _has_started_again(site, study):
        return "was killed before its end, because the study was deleted"
    return ""


def _describe_personal_epochs(own: OwnModel, hangs: HangWatch) -> str:
    if not hangs.stalled_s:
        return TRAINS_PERSONAL_EPOCHS
    advanced_at = datetime.fromtimestamp(own.read_advance() / 1e9, UTC)
    return f"{TRAINS_PERSONAL_EPOCHS}, but has not advanced since {advanced_at:%Y-%m-%d %H:%M:%S} UTC"


def defer_termination() -> None:
    """From here on, let SIGTERM end ``finish_script``, so that the script's files are saved."""
    signal.signal(signal.SIGTERM, lambda *_: _is_stopping.set())


def _has_started_again(site: Site, study: Study) -> bool:
    try:
        info = info_decoder.decode(site.ask("GET", "/v1/site"))
    except OperatorError:
        return False
    states = info.studies or {}
    return info.work_study == study.digest and states.get(study.name) != "finished"
