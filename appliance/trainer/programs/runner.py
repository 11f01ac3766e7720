"""The trainer's supervision of the bundled program that does a study's work."""

import contextlib
import fcntl
import functools
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

import msgspec

from appliance.common.clock import system_clock
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import DataName, Digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.client import RoundOverError, Site, Work
from appliance.site.data_check import POLL_INTERVAL_S as CHECK_INTERVAL_S
from appliance.site.work_orders import SiteInfo, WorkOrder
from appliance.task_types.registry import task_type
from appliance.trainer.confinement.launch import may_expose_export
from appliance.trainer.loading.bundle_folder import fetch_bundle, report_code_failure
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR
from appliance.trainer.loading.stored_traceback import store_traceback
from appliance.trainer.loading.workspace import kept_state_path, revision_state_path, workspace_path
from appliance.trainer.privacy.script_account import ScriptAccount
from appliance.trainer.process.dataset_watch import DatasetWatch, UnfinishedExportError
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.bootstrap import restartable_marker
from appliance.trainer.programs.charged_failures import ChargedFailures
from appliance.trainer.programs.descendants import kill_descendants
from appliance.trainer.programs.echo import LineEcho, RawEcho
from appliance.trainer.programs.failures import Failure
from appliance.trainer.programs.hangs import HangWatch
from appliance.trainer.programs.output_log import LOG_FILE
from appliance.trainer.programs.own_model import OwnModel
from appliance.trainer.programs.package_versions import add_remedy
from appliance.trainer.programs.preparation_watch import PreparationWatch
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.program_files import list_files
from appliance.trainer.programs.repeated_changes import RepeatedChanges
from appliance.trainer.programs.script_end import (
    STOPPED,
    SUPERSEDED,
    TRAINS_PERSONAL_EPOCHS,
    WAITS_FOR_HOURS,
    defer_termination,
    finish_script,
    report_script,
)
from appliance.trainer.programs.site_settings import SiteSettings
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state, info_decoder
from appliance.trainer.programs.yielded_scripts import YieldedScripts
from appliance.trainer.units.server import ScriptLedger

POLL_INTERVAL_S = 0.25
EXIT_GRACE_S = 10.0
"""The time for a program to exit by itself once its study is no longer open. A finished study's script gets more."""
SWITCH_GRACE_S = 2.0
"""The time for a program to exit by itself once another study has work. The node may not have said yet that the
program's study has finished. A restartable script gets it only after its final evaluation."""
HAND_OVER_DELAY_S = 3.0
"""The time for a finished study's script to exit, before another process takes over the site's work."""
_ENDED_EARLY = "was ended while the study had no work for it, so any code after its loop has not run to its end"
_YIELDED = "starts again for the code after its loop"
"""The status shows this only once the study has finished."""

log = logging.getLogger(__name__)


class _Outcome(Enum):
    """Why the wait for a program that still runs has ended."""

    UNNEEDED = auto()
    SUPERSEDED = auto()
    YIELDED = auto()
    OUTLASTS_STUDY = auto()
    HUNG = auto()
    DATA_CHANGED = auto()


@dataclass(eq=False)
class ProgramRunner:
    """Runs the programs of approved studies.

    Attributes:
        settings_for: returns this site's settings for a study. Raises OperatorError if they exclude it.
        directory: the trainer's state directory.
        hand_over: makes another process do the site's work. This one must exit once ``run`` has returned.
        output_label, is_auxiliary: see ``ProcessSetup``.
    """

    approvals: TrainerApprovals
    settings_for: Callable[[Study], SiteSettings]
    read_datasets: Callable[[], Mapping[DataName, Data]]
    socket: Path
    directory: Path
    hand_over: Callable[[], None]
    output_label: str = ""
    is_auxiliary: bool = False

    def __post_init__(self) -> None:
        self._yielded = YieldedScripts(self.directory)
        self._retried_work: int | None = None
        self._reloaded_study: Digest | None = None
        """The study whose latest run has ended because its data changed."""
        self._repeated_changes = defaultdict[Digest, RepeatedChanges](RepeatedChanges)
        self._charged_failures = ChargedFailures(self.directory)

    @property
    def _workspace_lock(self) -> int:
        """The main process must not start a study's script until the one for its initial model has ended."""
        return fcntl.LOCK_EX if self.is_auxiliary else fcntl.LOCK_SH

    def prepare(self, site: Site, study: Study) -> tuple[Program, Bundle]:
        """Return an approved study's program, which has not started. Raises OperatorError."""
        self.approvals.require(study)
        settings = replace(
            self.settings_for(study),
            checkpoints=revision_state_path(self.directory, study),
            kept_state=kept_state_path(self.directory, study),
        )
        bundle = fetch_bundle(site, study.task)
        program = Program(study, bundle, settings, parent=self.directory / SCRATCH_DIR)
        return program, bundle

    def _wait_for_data(self, site: Site, order: WorkOrder) -> ProgramData:
        self.approvals.admit(order)
        work = Work(site, msgspec.to_builtins(order))

        def report_wait(problem: str) -> None:
            if work.progress(0.0, problem, kind="export"):
                raise RoundOverError

        study = order.study
        own_directories = [self.directory, self.socket.parent.parent]  # a dataset may be a directory above them
        if self._reloaded_study == study.digest:
            list_all = functools.partial(list_files, skipped=own_directories)
            with contextlib.suppress(UnfinishedExportError):  # a program's directory may never rest
                DatasetWatch(study.task.data, self.read_datasets, list_files=list_all).wait_for_export(report_wait)

        watch = DatasetWatch(study.task.data, self.read_datasets, trainer_dir=self.directory)
        watch.wait_for_export(report_wait)
        repeated = self._repeated_changes[study.digest]
        data = ProgramData(self.directory, order, watch, skipped=own_directories, repeated=repeated)
        self.approvals.admit_program_data(order, data.has_data_of)
        if order.is_summing:
            self.approvals.admit_sums(order, watch.data)
        self._charged_failures.on_data(study.digest, order.started_at, data.revision)
        data.report(site)
        return data

    def run(self, site: Site, order: WorkOrder) -> None:
        """Run a study's program until it exits or must end. The program gets the same order from the node."""
        study = order.study
        own = OwnModel(self.directory, study)
        problem = ""
        try:
            with site:  # closing its connection lets the program take the work
                data = self._wait_for_data(site, order)
                before_start = info_decoder.decode(site.ask("GET", "/v1/site"))
                program, bundle = self.prepare(site, study)
                data.report_packages(site, program.package_versions)
            data.follow(program, claims=before_start.claims, is_restarted=self._reloaded_study == study.digest)
            with self._running(program, own, self._workspace_lock), contextlib.ExitStack() as stack:
                stack.callback(data.look)  # the next run could not tell which files this one has written
                hangs = HangWatch(program, self.directory, before_start, system_clock())
                status = self._wait(site, order, program, data, hangs)
                self._reloaded_study = None
                own.collect(program)
                if isinstance(status, _Outcome):
                    problem = self._end(site, order, program, hangs, status)
                    return

                failure = program.failure()
                info = info_decoder.decode(site.ask("GET", "/v1/site"))
                pending_work = info.work if info.work_study == study.digest else None
                may_retry = pending_work not in (None, self._retried_work)
                data.look()
                has_old_files = data.is_stale or self._has_replaced_data(program)
                if status > 0 and has_old_files and may_retry:  # it may have opened a file that was removed
                    log.info("study %s: starting its program again, which failed after its data changed", study.name)
                    self._reloaded_study = study.digest
                elif status:
                    problem = f"failed: {failure}"
                if status > 0 and problem:  # not a kill
                    self._charged_failures.add(study.digest, str(failure))
        except (NodeGoneError, RoundOverError):
            raise
        except OperatorError as error:
            log.warning("study %s: %s", study.name, error)
            site.fail(add_remedy(error, study), order.number)
            return
        finally:
            kill_descendants()  # this process adopts them if the program's subreaper was killed
            self._report_end(site, own, problem)  # after ``close`` has saved the program's files

        has_completed_order = status == 0 and pending_work != order.number
        if pending_work is None or has_completed_order:
            return
        was_interrupted = status < 0 or self._reloaded_study == study.digest
        if was_interrupted and may_retry:  # retry once: a failure would cost this site its round
            self._retried_work = pending_work
            return

        self._fail_work(site, order, pending_work, bundle, failure)

    def _fail_work(self, site: Site, order: WorkOrder, number: int, bundle: Bundle, failure: Failure) -> None:
        """Fail the work with this number. ``order`` is the earlier work for which the program was started."""
        store_traceback(self.directory, order, failure.traceback or str(failure))
        report_code_failure(site, number, bundle, failure)

        log_path = workspace_path(self.directory, order.study) / LOG_FILE
        site.fail(_describe_failure(failure, order.study, log_path), number)

    def _end(self, site: Site, order: WorkOrder, program: Program, hangs: HangWatch, outcome: _Outcome) -> str:
        """Deal with a program that gets no more work. Return its problem, or an empty string."""
        if outcome is _Outcome.UNNEEDED:
            return _ENDED_EARLY
        if outcome is _Outcome.SUPERSEDED:
            return SUPERSEDED
        if outcome is _Outcome.YIELDED:
            self._yielded.add(order)
            return _YIELDED
        if outcome is _Outcome.OUTLASTS_STUDY:
            self._hand_over(site, program)
            return finish_script(site, program, self.approvals, OwnModel(self.directory, order.study), hangs)

        # The node gives this process the same order again.
        if outcome is _Outcome.DATA_CHANGED:
            self._reloaded_study = program.study.digest
        program.kill()
        return ""

    def resume(self, own: OwnModel, *, is_last_attempt: bool) -> bool:
        """Run a finished study's script, for its personal epochs or after a yield. Return whether it has failed."""
        study = own.study
        defer_termination()
        with Site(self.socket) as site:
            report_script(site, study, "running", TRAINS_PERSONAL_EPOCHS if own.is_pending else "")
            try:
                program, _ = self.prepare(site, study)
                with self._running(program, own, fcntl.LOCK_EX):
                    hangs = HangWatch(program, self.directory, SiteInfo(), system_clock())
                    problem = finish_script(site, program, self.approvals, own, hangs)
            except NodeGoneError:
                return False
            except OperatorError as error:
                rest = "its personal epochs" if own.is_pending else "after its loop"
                problem = f"can't continue {rest}: {add_remedy(error, study)}"

            # A script that has failed would not start again without a yield either.
            if problem not in (STOPPED, SUPERSEDED):
                self._yielded.discard(study)
            has_failed = own.is_pending and problem not in (STOPPED, SUPERSEDED, WAITS_FOR_HOURS)
            self._report_end(site, own, problem, gives_up=has_failed and is_last_attempt)
        return has_failed

    def _find_ledger(self, study: Study) -> ScriptLedger:
        """Return what answers a private script's requests. The auxiliary process only creates initial models."""
        account = ScriptAccount(self.directory / "privacy", study, self.read_datasets)
        if self.is_auxiliary:
            return ScriptLedger(count=account.count, begin=None)
        return ScriptLedger(count=account.count, begin=self._charged_failures.limit(study.digest, account.begin))

    @contextlib.contextmanager
    def _running(self, program: Program, own: OwnModel, lock: int) -> Iterator[None]:
        study = program.study
        workspace = workspace_path(self.directory, study)
        with own.locked(lock), contextlib.closing(program):
            log.info("study %s (%s): starting its program in %s", study.name, study.digest, workspace)
            echo = LineEcho(self.output_label) if self.output_label else RawEcho()
            was_interrupted = bool(own.find_interruption())
            program.start_training(workspace, self.socket, echo, self._find_ledger(study))
            try:
                yield
            finally:
                has_left_no_state = not own.is_pending and not was_interrupted
                if has_left_no_state:  # the rounds may have left no personal epoch
                    own.unmark_unfinished()

    def _report_end(self, site: Site, own: OwnModel, problem: str, *, gives_up: bool = False) -> None:
        study = own.study
        log_hint = f"its output is in {workspace_path(self.directory, study) / LOG_FILE}"
        if problem == _YIELDED:
            log.info("study %s: its script has yielded to other work, and continues from its state", study.name)
            report_script(site, study, "yielded", problem)
            return

        if problem == SUPERSEDED:
            log.info("study %s: its program %s", study.name, problem)
            report_script(site, study, "ended")
            return

        if problem == _ENDED_EARLY:  # it starts again for the next work
            log.info("study %s: its program was ended, because it has no work", study.name)
        elif problem:
            log.warning("study %s: its program %s; %s", study.name, problem, log_hint)
        if not _is_script(study):
            return

        if gives_up:
            report_script(site, study, "failed", f"{problem}; {log_hint}. To try again, restart the trainer")
        elif own.is_pending and self._continues(site, study, problem):
            report_script(site, study, "running", "is started again for its personal epochs")
        elif problem:
            report_script(site, study, "failed", f"{problem}; {log_hint}")
        else:
            report_script(site, study, "ended")

    def _continues(self, site: Site, study: Study, problem: str) -> bool:
        return problem != STOPPED and fetch_study_state(site, self.approvals, study) is LocalStudyState.FINISHED

    def _hand_over(self, site: Site, program: Program) -> None:
        """Leave the site's work to another process, and only wait for the study's script."""
        defer_termination()
        program.close_ledger()
        report_script(site, program.study, "finishing")  # first, because it releases the work that the script holds
        self.hand_over()

    def _wait(
        self, site: Site, order: WorkOrder, program: Program, data: ProgramData, hangs: HangWatch
    ) -> int | _Outcome:
        """Return the exit status, or why the program that still runs gets no more work."""
        study = order.study
        is_script = _is_script(study)
        unneeded_since = math.inf
        preparation = PreparationWatch(study.rounds, system_clock())
        while True:
            status = _wait_for_exit_or_request(program, data)
            if status is not None:
                return status
            if data.is_check_requested and data.answer_check(sees_new_dataset=self.sees_new_dataset(program)):
                return _Outcome.DATA_CHANGED

            self.approvals.require(study)  # the operator may revoke the approval at any time
            data.report(site)
            self.approvals.admit_program_data(order, data.has_data_of)
            if is_script:
                OwnModel(self.directory, study).collect(program)
                report_script(site, study, "running")
            with contextlib.suppress(NodeGoneError, RoundOverError):
                info = info_decoder.decode(site.ask("GET", "/v1/site"))
                data.on_site_info(info)
                self._check_preparation(order, program, preparation, info)
                has_work = info.work_study == study.digest
                if has_work and hangs.must_restart(site, info, system_clock()):
                    return _Outcome.HUNG
                if has_work and hangs.is_hung and _is_paused(info, study):
                    site.ask("POST", f"/v1/work/{info.work}/pause")  # the pause would wait for this work without end

                state = fetch_study_state(site, self.approvals, study)
                is_between_rounds = state is LocalStudyState.ACTIVE and info.work is None
                if has_work or is_between_rounds:
                    unneeded_since = math.inf
                else:
                    unneeded_since = min(unneeded_since, system_clock())

                if outcome := self._decide_on_end(program, info, state, hangs, system_clock() - unneeded_since):
                    return outcome

    def _check_preparation(self, order: WorkOrder, program: Program, watch: PreparationWatch, info: SiteInfo) -> None:
        """Kill a program that takes too long for its initial model, and raise OperatorError."""
        if order.kind != INITIAL_MODEL or info.work != order.number:
            return
        try:
            watch.check(info.advances, system_clock())
        except OperatorError as error:
            program.kill()
            log_path = workspace_path(self.directory, order.study) / LOG_FILE
            raise OperatorError(f"{error}; its output is in {log_path}") from None

    def _decide_on_end(
        self, program: Program, info: SiteInfo, state: LocalStudyState, hangs: HangWatch, unneeded_s: float
    ) -> _Outcome | None:
        """Return why a program gets no more work; None if it continues."""
        if state is LocalStudyState.SUPERSEDED:
            return _Outcome.SUPERSEDED
        has_work = info.work_study == program.study.digest
        awaits_next_sum = program.study.task.sums and info.has_auxiliary_work and info.work is None
        if self.is_auxiliary and not has_work and not awaits_next_sum:
            return _Outcome.UNNEEDED

        is_open = state is LocalStudyState.ACTIVE
        is_between_rounds = is_open and info.work is None
        if is_between_rounds and (self._has_new_environment(program) or self.sees_new_dataset(program)):
            return _Outcome.UNNEEDED  # the next work order starts the program with the new settings

        is_displaced = info.work is not None and not has_work
        may_hand_over = is_displaced or unneeded_s > HAND_OVER_DELAY_S
        if _is_script(program.study) and state is LocalStudyState.FINISHED and may_hand_over:
            return _Outcome.OUTLASTS_STUDY
        if is_displaced and self._must_yield(program, info, state, unneeded_s):
            return _Outcome.YIELDED

        is_paused = state is LocalStudyState.INACTIVE
        is_switching = is_open or (is_paused and is_displaced)
        grace_s = SWITCH_GRACE_S if is_switching else EXIT_GRACE_S
        is_paused_while_hung = is_paused and hangs.is_hung
        if state is LocalStudyState.REFUSED or is_paused_while_hung or unneeded_s > grace_s:
            return _Outcome.UNNEEDED
        return None

    def _must_yield(self, program: Program, info: SiteInfo, state: LocalStudyState, unneeded_s: float) -> bool:
        """Return whether to end a script now for another study's work, and to start it again later."""
        is_restartable = restartable_marker(program.scratch).exists() or program.study in self._yielded
        if not is_restartable or state not in (LocalStudyState.ACTIVE, LocalStudyState.INACTIVE):
            return False

        # A script whose study finishes in a moment saves a restart by waiting.
        is_finishing = info.latest_advance is not None and info.latest_advance.is_final_evaluation
        return not is_finishing or unneeded_s > SWITCH_GRACE_S

    def _find_settings(self, program: Program) -> SiteSettings | None:
        try:
            return self.settings_for(program.study)
        except OperatorError:  # node.toml is unusable, or lacks the dataset
            return None

    def _has_replaced_data(self, program: Program) -> bool:
        """Return whether the dataset has a new file or directory, which the program's confinement may not cover."""
        settings = self._find_settings(program)
        if settings is None or settings.boundary is None or program.boundary is None:
            return False
        return settings.boundary.has_replaced_data(program.boundary)

    def sees_new_dataset(self, program: Program) -> bool:
        """Return whether the running program could open another dataset, which a reload added or an export replaced."""
        if program.boundary is None:
            return False
        if may_expose_export(program.boundary):
            return True
        try:
            return program.boundary.lacks_any(self.read_datasets())
        except OperatorError:  # node.toml is unusable
            return False

    def _has_new_environment(self, program: Program) -> bool:
        """Return whether a reload or ``study prepare`` has changed the interpreter, the variables or the links."""
        settings = self._find_settings(program)
        if settings is None:
            return False

        new = settings.data
        old = program.dataset
        return (old.python, old.environment, old.links) != (new.python, new.environment, new.links)


def _wait_for_exit_or_request(program: Program, data: ProgramData) -> int | None:
    """Wait for up to ``POLL_INTERVAL_S``. Return the program's exit status, or None if it still runs."""
    deadline = system_clock() + POLL_INTERVAL_S
    while True:
        status = program.wait(CHECK_INTERVAL_S)
        if status is not None or data.is_check_requested or system_clock() >= deadline:
            return status


def _is_paused(info: SiteInfo, study: Study) -> bool:
    states = info.studies or {}
    return states.get(study.name) == "paused"


def _describe_failure(failure: Failure, study: Study, log_path: Path) -> OperatorError:
    content = "its output" if failure.exception is None else "the traceback"
    return add_remedy(failure.to_error(suffix=f"; {content} is in {log_path}"), study)


def _is_script(study: Study) -> bool:
    """Return whether the bundle's own code has the loop, so that more code may follow it."""
    return task_type(study.task).runner_module is None
