"""Starts a finished study's script again, for its personal epochs or because it had yielded to another study."""

import logging
import os
import signal
from collections import Counter
from typing import NoReturn

import msgspec

from appliance.common.errors import ApplianceError, OperatorError
from appliance.common.ids import Digest, Monotonic
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.trainer.process.dry_run_process import REQUEST_TIMEOUT_S
from appliance.trainer.process.supervisor import clean_up_child, fork_child
from appliance.trainer.process.task_process import ProcessSetup, init_process
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.own_model import NO_MODEL_REMEDY, STATE_LOST, OwnModel, find_interrupted, find_pending
from appliance.trainer.programs.runner import ProgramRunner
from appliance.trainer.programs.script_end import WAITS_FOR_HOURS, is_outside_hours, report_script
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state, info_decoder
from appliance.trainer.programs.yielded_scripts import YieldedScripts

MAX_FAILURES = 3
"""After this many failed starts for one study, only a new trainer tries again."""
DELETION_GRACE_S = 600.0
"""After a restore, the node's list of studies lags, so only a study that is missing for this long was deleted."""

log = logging.getLogger(__name__)


class PersonalProcess:
    """The resumed scripts of one node, one at a time."""

    def __init__(self, setup: ProcessSetup) -> None:
        self._setup = setup
        self._approvals = TrainerApprovals(setup.approvals, setup.directory, setup.read_datasets)
        self._failures = Counter[Digest]()
        self._reported: set[Digest] = set()
        self._missing_since: dict[Digest, Monotonic] = {}
        self._child: tuple[int, Digest] | None = None

    def poll(self, now: Monotonic, /, *, stopping: bool) -> bool:
        """Start or end the child as needed; return whether it is running."""
        if self._child is not None:
            self._poll_child(*self._child, stopping=stopping)
        if not stopping:
            try:
                self._start_if_due()
                self._report_interruptions(now)
            except (ApplianceError, OSError, msgspec.MsgspecError) as error:
                log.warning("can't continue a script's personal epochs: %s", error)
        return self._child is not None

    def precedes(self, study: Study) -> bool:
        """Return whether training a study alone must wait for any script's end, or for its own personal epochs.

        Raises StateError.
        """
        own = OwnModel(self._setup.directory, study)
        if own.is_pending and self._failures[study.digest] < MAX_FAILURES:
            return True
        scripts = [own, *find_pending(self._setup.directory)]
        return self._child is not None or any(each.is_script_running() for each in scripts)

    def _poll_child(self, pid: int, study: Digest, *, stopping: bool) -> None:
        exited_pid, status = os.waitpid(pid, os.WNOHANG)
        if exited_pid:
            clean_up_child(pid)
            self._child = None
            if status:
                self._failures[study] += 1
        elif stopping:
            os.kill(pid, signal.SIGTERM)

    def _start_if_due(self) -> None:
        for own in find_pending(self._setup.directory):
            own.mark_unfinished()
            self._reported.discard(own.study.digest)
            if self._child is None and self._is_due(own):
                self._start(own)

        for study in YieldedScripts(self._setup.directory).studies():
            own = OwnModel(self._setup.directory, study)
            if self._child is None and not own.is_pending and self._is_due(own):
                self._start(own)

    def _start(self, own: OwnModel) -> None:
        pid = fork_child()
        if not pid:
            self._serve(own)
        self._child = pid, own.study.digest

    def _report_interruptions(self, now: Monotonic) -> None:
        for own in find_interrupted(self._setup.directory):
            if own.study.digest not in self._reported and not own.is_script_running():
                with Site(self._setup.socket, REQUEST_TIMEOUT_S) as site:
                    self._report_interruption(site, own, now)

    def _report_interruption(self, site: Site, own: OwnModel, now: Monotonic) -> None:
        study = own.study
        state = fetch_study_state(site, self._approvals, study)
        if state in (LocalStudyState.ABSENT, LocalStudyState.SUPERSEDED):
            if now > self._missing_since.setdefault(study.digest, now) + DELETION_GRACE_S:
                own.unmark_unfinished()
            return
        self._missing_since.pop(study.digest, None)

        if state is LocalStudyState.REFUSED and own.find_interruption() == STATE_LOST:  # a refusal removes it too
            own.end_without_approval()
        if not _has_finished(site, own):
            return

        if cause := own.find_interruption():
            log.warning("study %s: its program %s", study.name, cause)
            report_script(site, study, "failed", f"{cause}. {NO_MODEL_REMEDY}.")
        self._reported.add(study.digest)

    def _is_due(self, own: OwnModel) -> bool:
        if self._failures[own.study.digest] >= MAX_FAILURES or own.is_script_running():
            return False

        with Site(self._setup.socket, REQUEST_TIMEOUT_S) as site:
            state = fetch_study_state(site, self._approvals, own.study)
            if state is LocalStudyState.REFUSED and _has_finished(site, own):  # until then, it can be approved again
                self._end_without_approval(site, own)
            if state is LocalStudyState.SUPERSEDED and _has_finished(site, own):  # until then, it can return
                own.abandon()
            if state is not LocalStudyState.FINISHED:
                return False
            if own.is_pending and is_outside_hours(site):
                report_script(site, own.study, "running", WAITS_FOR_HOURS)
                return False
        return True

    def _end_without_approval(self, site: Site, own: OwnModel) -> None:
        YieldedScripts(self._setup.directory).discard(own.study)
        if own.is_pending:
            own.end_without_approval()
        else:
            report_script(site, own.study, "failed", "has not run to its end, because this site has refused the study")

    def _serve(self, own: OwnModel) -> NoReturn:
        setup = self._setup
        has_failed = True
        try:
            init_process()
            runner = ProgramRunner(
                approvals=self._approvals,
                settings_for=setup.program_settings,
                read_datasets=setup.read_datasets,
                socket=setup.socket,
                directory=setup.directory,
                hand_over=lambda: None,  # this process has no work to leave
                output_label=setup.output_label,
            )
            is_last_attempt = self._failures[own.study.digest] == MAX_FAILURES - 1
            has_failed = runner.resume(own, is_last_attempt=is_last_attempt)
        except BaseException:  # it must not unwind into the parent's code
            log.exception("study %s: can't continue the personal epochs", own.study.name)
        finally:
            logging.shutdown()
            os._exit(int(has_failed))


def _has_finished(site: Site, own: OwnModel) -> bool:
    """Return False also if the node can't tell."""
    try:
        info = info_decoder.decode(site.ask("GET", "/v1/site"))
    except OperatorError:
        return False
    states = info.studies or {}
    return states.get(own.study.name) == "finished"
