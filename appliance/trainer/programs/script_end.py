"""Lets a script finish the code after its loop, and tells the node how it has ended."""

import contextlib
import logging
import signal
import threading
from collections.abc import Callable

import msgspec

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.work_orders import ScriptReport, ScriptState
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state

MIN_LIMIT_S = 10.0
"""A study with short rounds still leaves its script this long."""
_POLL_INTERVAL_S = 0.5

log = logging.getLogger(__name__)


def report_script(site: Site, study: Study, state: ScriptState, text: str = "") -> None:
    report = ScriptReport(state=state, text=text)
    with contextlib.suppress(OperatorError):  # the node is down
        site.ask("PUT", f"/v1/programs/{study.digest}/state", msgspec.json.encode(report))


def finish_script(site: Site, program: Program, approvals: TrainerApprovals, hand_over: Callable[[], None]) -> str:
    """Wait for the script of a finished study. Return why it has failed or must be killed; otherwise "".

    Args:
        hand_over: makes another process do the site's work.
    """
    study = program.study
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
    report_script(site, study, "finishing")  # first, because it releases the work that the script holds
    hand_over()

    limit_s = max(study.rounds.deadline_s, MIN_LIMIT_S)
    log.info("study %s has finished; its script may run for another %g s", study.name, limit_s)
    deadline = system_clock() + limit_s
    while True:
        status = program.wait(_POLL_INTERVAL_S)
        if status == 0:
            return ""
        if status is not None:
            return f"failed after the study's end: {program.failure()}"

        if is_stopping.is_set():
            return "was killed before its end, because the trainer was stopped"
        if system_clock() > deadline:
            return f"was killed {limit_s:g} s after the study's end; to give it more time, raise rounds.deadline_s"

        state = fetch_study_state(site, approvals, study)
        if state is LocalStudyState.REFUSED:
            return "was killed before its end, because this site has refused the study"
        if state is LocalStudyState.ABSENT:
            return "was killed before its end, because the study was deleted"
        report_script(site, study, "finishing")
