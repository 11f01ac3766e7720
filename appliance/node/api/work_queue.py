"""The queue that passes work from the node to its trainer, and results back."""

import asyncio
import contextlib
import logging
from collections.abc import Callable

import msgspec

from appliance.common.clock import Clock
from appliance.common.data_problems import DataProblem, is_failure
from appliance.common.errors import NoStepError, OperatorError
from appliance.common.ids import Digest, Monotonic, StudyName
from appliance.common.log_throttle import Throttle
from appliance.common.text_sanitizing import escape_unprintable
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.participant_state import TrainerStatus
from appliance.federation.runtime.job_dependencies import AloneTraining, FailedWork, StudyCode
from appliance.federation.runtime.readiness import Readiness
from appliance.federation.runtime.script_reports import ScriptReports
from appliance.federation.storage.data_reports import DataReportStore
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.node.api.programs import Caller, Program, QueuedJobs
from appliance.node.api.work_slot import QueuedWork, WorkSlot
from appliance.protocol.data_reports import DataReport
from appliance.protocol.messages import MAX_NAMED_PROGRAMS, MAX_SITE_PROBLEMS, CodeFailure, SiteProblem, SitePrograms
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.site.connection import Ending, FailureKind, ProblemKind, WorkHeldError
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.site.script_sums import ScriptSums
from appliance.site.work_orders import (
    Assignment,
    HangReport,
    IdlePolicy,
    ScriptReport,
    SiteInfo,
    ValidationMetrics,
    WorkOrder,
    WorkResult,
)
from appliance.task_types.registry import task_type

IDLE_TRAINER_TIMEOUT_S = 20.0
"""Time without contact after which an idle trainer is reported as missing. A restart takes less."""
BUSY_TRAINER_TIMEOUT_S = 300.0
"""Time without contact after which a busy trainer is reported as missing. The Python client reports every few seconds,
and other trainers between mini-batches."""
OTHER_STUDY_TIMEOUT_S = 60.0
"""How long an initial model or an analysis waits for a trainer that polls for another study only."""
OTHER_WORK_TIMEOUT_S = 540.0
"""How long an initial model or an analysis waits for a busy trainer. ``study start`` waits for at least ten minutes."""
AUXILIARY_IDLE_TIMEOUT_S = 60.0
"""How long the auxiliary process keeps the table of an unfinished analysis for its next sum."""
REFUSAL_LOG_INTERVAL_S = 3600.0

_NO_TRAINER_MESSAGE = (
    "no trainer is connected: see systemctl status p2pfl-trainer, or start one with p2pfl-node trainer"
)
_NO_LEDGER_MESSAGE = (
    "a study with privacy.mechanism needs the trainer's ledger, and this site runs its own training program; stop "
    "that, and run p2pfl-node trainer"
)
_NO_ANALYSIS_MESSAGE = "this site's training program serves another study; an analysis needs p2pfl-node trainer"
_BUSY_REASON = "is still busy with earlier work: try again later, or start the study at another site"
_UNKNOWN_CALLER = Caller()
_AUXILIARY_CALLER = Caller(is_trainer=True, is_auxiliary=True)

log = logging.getLogger(__name__)


class WorkQueue:
    """Holds a training and, beside it, a sum of an analysis or an initial model.

    ``run`` blocks the calling thread; all other methods run in the event loop.

    A program holds the work that it polls for. Once it is given work for a study, it also holds that study's later
    work. No other program gets the held work until the holder disconnects or falls silent.

    Attributes:
        queued_jobs: the batch jobs that count as a trainer, although they are not connected yet.
        evaluations: evaluation results on this site's validation set.
        idle_policy: limits on the trainer's local work while there is no assignment.
        info: this site's name and its studies. The node keeps it up to date.
        code: the studies' bundles and ServerApps. The node sets it once it runs.
        alone: the studies that the trainer trains by itself. The node sets it once it runs.
        problems: what all sites may know of this site's problems. A failure remains until a retry makes progress.
        readiness: whether this site can run each study that it has approved.
        program_data: the trainer's report on the data of the script or app that it runs, by the study's digest.
        data_reports: where the programs' notices are stored. The node sets it; ``check`` and ``simulate`` have none.
        scripts: the trainer's reports on the bundles' scripts.
        lacks_sandbox: whether the trainer service has reported that systemd did not apply its mounts.
    """

    def __init__(self, clock: Clock, evaluations: EvaluationStore, queued_jobs: QueuedJobs | None = None) -> None:
        self.evaluations = evaluations
        self.queued_jobs = queued_jobs or QueuedJobs(clock)
        self._clock = clock
        self._loop = asyncio.get_running_loop()

        self._holders: dict[StudyName | None, Program] = {}
        # A placeholder for programs that have not polled yet: they are starting, or got their work before a restart.
        self._unknown_program = Program(caller=_UNKNOWN_CALLER, study=None, contact_at=clock())
        self._refusal_throttle = Throttle(REFUSAL_LOG_INTERVAL_S)

        self._main = WorkSlot()
        self._auxiliary = WorkSlot()
        self._auxiliary_result_at = clock()
        self._last_number = 0
        self._work_available = asyncio.Event()
        self._is_closed = False
        self._process_failure = ""
        self._failed_work: dict[StudyName, FailedWork] = {}

        self.idle_policy = IdlePolicy()
        self.info = SiteInfo()
        self.code: StudyCode | None = None
        self.alone: AloneTraining | None = None
        self.problems: tuple[SiteProblem, ...] = ()
        self.failed_attempts: dict[StudyName, int] = {}
        self.failure_kinds: dict[StudyName, str] = {}
        self.readiness = Readiness()
        self.program_data: dict[Digest, DataReport] = {}
        self.data_reports: DataReportStore | None = None
        self.scripts = ScriptReports(clock)
        self.lacks_sandbox = False

    # --- called by the node ------------------------------------------------------------------------------------------

    def run(self, assignment: Assignment) -> WorkResult | None:
        """Queue an assignment and block until it ends. Returns and raises like ``Assignment.wait``."""
        self._loop.call_soon_threadsafe(self._enqueue, assignment)
        return assignment.wait()

    def close(self) -> None:
        """Release all pending long polls, for shutdown."""
        self._is_closed = True
        self._work_available.set()

    def status(self) -> TrainerStatus:
        """Return whether the trainer is healthy, or its fault."""
        if self._process_failure:
            return TrainerStatus(absence="task", reason=self._process_failure)

        if not self._served_studies():
            return TrainerStatus(absence="trainer", reason=_NO_TRAINER_MESSAGE)
        if self._main.loading is not None:
            return TrainerStatus(job_wait=self._main.loading, is_loading=True)
        return TrainerStatus(job_wait=self._queued_job_wait_reason())

    def serves(self, study: StudyName) -> bool:
        """Return whether a responsive program or a queued job would take a study's work."""
        served = self._served_studies()
        return None in served or study in served

    def _served_studies(self) -> set[StudyName | None]:
        """Return the studies of the responsive programs and the queued jobs. None stands for all studies."""
        programs = (self._unknown_program, *self._holders.values())
        served = {program.study for program in programs if self._is_responsive(program)}
        return served | {job.declaration.study for job in self.queued_jobs.active()}

    @property
    def device(self) -> str:
        """The devices that the running programs have named; empty if none has."""
        devices = {program.device for program in self._holders.values() if self._is_alive(program)}
        devices.discard("")
        return ", ".join(sorted(devices))

    @property
    def programs(self) -> SitePrograms | None:
        """The programs that take this site's work; None if they may not have polled yet since the node started.

        One that is connected counts, however long it has been silent.
        """
        present = [each for each in self._holders.values() if each.open_connections or self._is_responsive(each)]
        if not present and self._is_responsive(self._unknown_program):
            return None

        own_studies = {program.study for program in present if not program.caller.is_trainer}
        own_studies |= {job.declaration.study for job in self.queued_jobs.active()}
        named = tuple(sorted(study for study in own_studies if study is not None))[:MAX_NAMED_PROGRAMS]

        if None in own_studies:
            return SitePrograms(named=named, general="program")
        if any(program.caller.is_trainer for program in present):
            return SitePrograms(named=named, general="trainer")
        return SitePrograms(named=named)

    def _queued_job_wait_reason(self) -> WaitReason | None:
        """Return the wait for a queued job, unless a program has begun the current work."""
        works = self._main.unfinished or self._auxiliary.unfinished
        if not works or works[0].assignment.fraction_done:
            return None
        work = works[0]
        job = self.queued_jobs.find(work.assignment.order.study.name)
        if job is None:
            return None
        if work.claimed_at is not None and work.claimed_at > job.declared_at:
            return None

        reason = f"waiting for this site's queued job {job.declaration.name}".strip()
        return WaitReason(
            reason=reason,
            since=Monotonic(job.declared_at),
            until=Monotonic(job.declared_at + job.declaration.timeout_s),
        )

    @property
    def is_polled(self) -> bool:
        """Whether a program is waiting for work. Any thread may ask."""
        return self._pending_polls > 0

    @property
    def _pending_polls(self) -> int:
        return sum(program.pending_polls for program in set(self._holders.values()))

    def _is_responsive(self, program: Program) -> bool:
        if program.pending_polls:
            return True
        is_busy = self._is_busy(program)
        timeout_s = BUSY_TRAINER_TIMEOUT_S if is_busy else IDLE_TRAINER_TIMEOUT_S
        silent_s = self._clock() - program.contact_at
        return silent_s < timeout_s

    def _is_alive(self, program: Program) -> bool:
        return bool(program.open_connections) and self._is_responsive(program)

    def _is_busy(self, program: Program) -> bool:
        """Return whether a program is doing unfinished work, or cancelled work while an initial model waits for it."""
        dispatched = program.assignment
        if dispatched is None:
            return False
        if not dispatched.is_done:
            return True

        is_starting_study = any(each.order.kind == INITIAL_MODEL for each in self.unfinished)
        return is_starting_study and bool(dispatched.ending)

    def _enqueue(self, assignment: Assignment) -> None:
        # Derived from the clock to stay unique across restarts: the trainer may still be running earlier work.
        microseconds = int(self._clock() * 1e6)
        self._last_number = max(self._last_number + 1, microseconds)
        assignment.order = msgspec.structs.replace(assignment.order, number=self._last_number)

        is_main_process_unavailable = self._main.current is not None or self._has_general_program()
        if _is_second_slot(assignment.order) and is_main_process_unavailable:
            assignment.is_auxiliary = True
        self._slot(is_auxiliary=assignment.is_auxiliary).add(assignment, self._clock())
        self._work_available.set()

    def _has_general_program(self) -> bool:
        """Return whether the site's own program polls for all studies, so that the built-in trainer stands by."""
        holder = self._holders.get(None)
        return holder is not None and not holder.caller.is_trainer and self._is_alive(holder)

    def _slot(self, *, is_auxiliary: bool) -> WorkSlot:
        return self._auxiliary if is_auxiliary else self._main

    def _slot_of(self, number: int) -> WorkSlot:
        """Return the slot of a work. Unknown work is training from before a restart of the node."""
        return self._slot(is_auxiliary=self._auxiliary.find(number) is not None)

    # --- called for the trainer --------------------------------------------------------------------------------------

    @property
    def unfinished(self) -> list[Assignment]:
        return [work.assignment for work in self._unfinished_works()]

    def _unfinished_works(self) -> list[QueuedWork]:
        """Return the auxiliary work first, because it is short."""
        return [*self._auxiliary.unfinished, *self._main.unfinished]

    def site_info(self, *, is_auxiliary: bool) -> SiteInfo:
        """Return ``info`` with the work of the trainer's auxiliary process, or else of its main process."""
        slot = self._slot(is_auxiliary=is_auxiliary)
        info = msgspec.structs.replace(
            self.info,
            claims=slot.claims,
            latest_advance=slot.advances.latest,
            has_auxiliary_work=self._needs_auxiliary_process(),
        )

        current = slot.current
        if current is None:
            return info
        order = current.order
        return msgspec.structs.replace(
            info, work=order.number, work_study=order.study.digest, advances=current.advances
        )

    def find_sums(self, name: StudyName, *, is_auxiliary: bool) -> ScriptSums:
        """Return the totals for a study's script. Those of an initial model may not be in the log yet."""
        for assignment in self.unfinished:
            order = assignment.order
            # The study's present script may start in the main process, while the auxiliary one tries an amendment.
            is_other_revision = bool(order.study.amends) and assignment.is_auxiliary != is_auxiliary
            if order.study.name == name and order.totals and not is_other_revision:
                return ScriptSums(state="recorded", transcript=order.totals, tries_amendment=bool(order.study.amends))
        return ScriptSums() if self.code is None else self.code.find_sums(name)

    def _needs_auxiliary_process(self) -> bool:
        """Return whether the auxiliary process has work, or may soon get the next sum of its analysis."""
        if any(self._may_take(_AUXILIARY_CALLER, work.assignment) for work in self._auxiliary.unfinished):
            return True

        latest = self._auxiliary.latest
        if latest is None or not latest.is_with_trainer or latest.order.study.kind.has_model:
            return False
        main_order = self._main.current_order
        if main_order is not None and main_order.study.digest == latest.order.study.digest:
            return False  # the main process needs the script's workspace
        is_recent = self._clock() < self._auxiliary_result_at + AUXILIARY_IDLE_TIMEOUT_S
        states = self.info.studies or {}
        return is_recent and states.get(latest.order.study.name, "open") == "open"

    async def wait_for_auxiliary_work(self, timeout_s: float) -> None:
        """Return once the trainer needs its auxiliary process, or after ``timeout_s``."""
        await self._wait_until(self._needs_auxiliary_process, timeout_s)

    async def _wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition() and not self._is_closed:
                    self._work_available.clear()
                    await self._work_available.wait()

    def find(self, number: int) -> Assignment | None:
        """Return the unfinished assignment with this number, if any. Also records that the trainer is alive."""
        self._record_contact(number)
        assignment = self._slot_of(number).find(number)
        if assignment is None or assignment.is_done:
            return None
        return assignment

    def on_progress(self, number: int, fraction_done: float, problem: str, kind: ProblemKind = "other") -> Ending:
        """Record the trainer's progress. Return "pause" or "stop" if the work must end, and "" if it continues."""
        slot = self._slot_of(number)
        if problem and kind == "loading":
            slot.loading = slot.loading or WaitReason(reason=problem, since=self._clock(), until=None)
            problem = ""
        else:
            slot.loading = None

        slot.advances.on_progress(number, fraction_done, slot.current_order)
        self._fail_unclaimed_work(OTHER_WORK_TIMEOUT_S, _BUSY_REASON)
        assignment = self.find(number)
        if assignment is not None:
            assignment.record_fraction(fraction_done, is_loading=kind in ("loading", "export"))
            # A task also reports while it loads or evaluates, and its trainer kills it if it hangs.
            if assignment.is_with_trainer and not task_type(assignment.order.study.task).runs_program:
                assignment.advances += 1
            assignment.problem = problem
            assignment.problem_kind = kind if problem else "other"
            if fraction_done:
                self._record_success(assignment)
            return ""

        if ended := slot.find(number):
            return ended.ending or "stop"
        return "pause"  # this node has restarted, and may soon request the same training again

    def on_steps(self, number: int, steps: int | None) -> None:
        """Record that a program has advanced, which counts for the current work even if ``number`` is an earlier one.

        After a pause or a restart of the node, a script first finishes its epoch, and may then submit that result.
        The steps of another round do not say how much of the current work is done.
        """
        slot = self._slot_of(number)
        assignment = self.find(number) or slot.current
        if steps is not None:
            slot.advances.add(number, slot.current_order, has_trained=steps > 0)
        if assignment is None:
            return

        assignment.advances += 1
        reported = slot.find(number)
        if steps is None or reported is None or not _is_same_work(reported.order, assignment.order):
            return
        assignment.has_begun = True
        slot.step_history.on_steps(assignment, steps, self._clock())
        if not assignment.has_recovered and slot.step_history.has_passed_failure(assignment):
            assignment.has_recovered = True
            self._record_success(assignment)

    def on_hang(self, assignment: Assignment, report: HangReport) -> None:
        if report.text or not report.stalled_s:  # a long gap after a restart does not withdraw the report on it
            assignment.hang = escape_unprintable(report.text)
        assignment.stalled_since = self._clock() - report.stalled_s if report.stalled_s else None

    async def next_order(
        self,
        study: StudyName | None,
        timeout_s: float,
        caller: Caller = _UNKNOWN_CALLER,
        *,
        digest: Digest | None = None,
        is_busy: bool = False,
    ) -> WorkOrder | None:
        """Wait up to ``timeout_s`` for a work order for ``study``, or for any study if that is None.

        A trainer that polls during an assignment has restarted, so it gets the same order again.

        Args:
            digest: the only study whose orders the caller gets, although it holds the work of ``study``.
            is_busy: whether the caller continues its work, and only takes an initial model or an analysis beside it.

        Raises:
            WorkHeldError: another program holds this work.
        """
        if caller.is_auxiliary:
            program = Program(caller=caller, study=study, contact_at=self._clock())
        else:
            program = self._register_holder(study, caller)
        if not caller.is_auxiliary and not is_busy:
            self._main.loading = None
            self._process_failure = ""
        if study is not None:
            self.readiness.on_own_program(study)

        def find_work() -> QueuedWork | None:
            return self._matching_work(program, digest, is_busy=is_busy)

        program.pending_polls += 1
        try:
            await self._wait_until(find_work, timeout_s)
        finally:
            program.pending_polls -= 1
            program.contact_at = self._clock()

        work = find_work()
        if work is None:
            reason = "has not taken the work: see its log"
            if study is not None:
                reason = f"works only for the study {study}: run the new study's program too"
            self._fail_unclaimed_work(OTHER_STUDY_TIMEOUT_S, reason)
            return None

        order = work.assignment.order
        if order.study.is_private_script and not caller.is_trainer:
            self.on_failure(order.number, OperatorError(_NO_LEDGER_MESSAGE))  # the program keeps the work
            return None
        self._record_claim(work, program, is_busy=is_busy)
        return order

    def _record_claim(self, work: QueuedWork, program: Program, *, is_busy: bool) -> None:
        assignment = work.assignment
        caller = program.caller
        if not caller.is_auxiliary:
            self._holders[assignment.order.study.name] = program
        if not is_busy:
            program.assignment = assignment
        assignment.is_with_trainer = caller.is_trainer
        work.claimed_at = self._clock()

        slot = self._slot(is_auxiliary=assignment.is_auxiliary)
        slot.claims += 1
        slot.advances.on_claimed(assignment.order, caller)

    def dry_run_orders(self) -> list[DryRunOrder]:
        """Return the dry runs that the built-in trainer should do. A study that has work needs none."""
        orders = self.readiness.poll(self._main.current_order or self._auxiliary.current_order, self._clock())
        working = [assignment.order.study.as_approved for assignment in self.unfinished]
        return [order for order in orders if order.study not in working]

    def _register_holder(self, study: StudyName | None, caller: Caller) -> Program:
        """Make the caller the holder of the work that it polls for. Raises WorkHeldError."""
        if other_holder := self._find_other_holder(study, caller):
            work = "this site's work"
            if study is not None:
                work += f" for the study {study}"
            if self._refusal_throttle.allows(work, self._clock()):
                log.warning("refused a second training program, %s: %s holds %s", caller, other_holder.caller, work)
            raise WorkHeldError(
                f"another program holds {work}: {other_holder.caller}",
                remedy="stop it first (for the built-in trainer: systemctl mask --now p2pfl-trainer, or p2pfl-node "
                "run --no-trainer)",
            )

        self._holders = {name: holder for name, holder in self._holders.items() if self._is_responsive(holder)}
        program = self._holders.get(study)
        if program is None or program.caller != caller or program.study != study:
            program = Program(caller=caller, study=study, contact_at=self._clock())
            self._holders[study] = program

        if caller.connection is not None and caller.connection not in program.connections:
            program.connections = [*program.open_connections, caller.connection]
        return program

    def _find_other_holder(self, study: StudyName | None, caller: Caller) -> Program | None:
        """Return the live program other than the caller that holds a study's work; None if there is none."""
        holder = self._holders.get(study)
        if holder is None or holder.caller == caller:
            return None
        return holder if self._is_alive(holder) else None

    def _fail_unclaimed_work(self, timeout_s: float, reason: str) -> None:
        """Fail an analysis or an initial model that no program has claimed in time, unless a queued job will do it."""
        for work in self._unfinished_works():
            study = work.assignment.order.study
            is_overdue = work.claimed_at is None and self._clock() > work.queued_at + timeout_s
            if not is_overdue or self.queued_jobs.find(study.name):
                continue
            if timeout_s < OTHER_WORK_TIMEOUT_S and self._will_be_taken(work.assignment):
                continue

            if not study.as_approved.kind.has_model:
                work.assignment.fail(_NO_ANALYSIS_MESSAGE)
            elif work.assignment.order.kind == INITIAL_MODEL:
                work.assignment.fail(f"this site's training program {reason}")

    def _will_be_taken(self, assignment: Assignment) -> bool:
        """Return whether the auxiliary process or a program will take an assignment after its present work."""
        if self.readiness.has_trainer(self._clock()) and self._may_take(_AUXILIARY_CALLER, assignment):
            return True

        busy = [program for program in self._holders.values() if self._is_alive(program) and self._is_busy(program)]
        name = assignment.order.study.name
        return any(program.study in (None, name) and self._may_take(program.caller, assignment) for program in busy)

    def _matching_work(self, program: Program, digest: Digest | None, *, is_busy: bool) -> QueuedWork | None:
        """Return the first work that a program polls for and may take; None if there is none."""
        for work in self._unfinished_works():
            order = work.assignment.order
            is_wanted = program.study in (None, order.study.name) and digest in (None, order.study.digest)
            if is_busy and not _is_second_slot(order):
                continue
            if is_wanted and self._may_take(program.caller, work.assignment):
                return work
        return None

    def _may_take(self, caller: Caller, assignment: Assignment) -> bool:
        if caller.is_trainer and caller.is_auxiliary != assignment.is_auxiliary:
            return False  # a site's own programs take both kinds of work

        study = assignment.order.study
        is_analysis = not study.as_approved.kind.has_model
        if is_analysis and not caller.is_trainer and self.readiness.has_trainer(self._clock()):
            return False  # the program could only reject it

        holder = self._find_other_holder(study.name, caller)
        if not caller.is_auxiliary:
            return holder is None
        if is_analysis:
            return True

        is_held_by_own_program = holder is not None and not holder.caller.is_trainer
        return not is_held_by_own_program and not self._has_general_program()

    def on_device(self, assignment: Assignment, name: str) -> None:
        """Record the device of the program that has this assignment."""
        assignment.device = name
        for program in self._holders.values():
            if program.assignment is assignment:
                program.device = name

    def on_script_report(self, study: Digest, report: ScriptReport) -> None:
        """Record a script's state. Once it outlasts its study, a new process of the trainer may take the work."""
        has_changed = self.scripts.put(study, report)
        if has_changed and report.state == "finishing":
            self._holders = {name: holder for name, holder in self._holders.items() if not holder.caller.is_trainer}
            self._unknown_program.contact_at = self._clock()

    def on_validation_metrics(self, number: int, metrics: ValidationMetrics) -> None:
        """Record the validation metrics of the most recently submitted weights."""
        self._record_contact(number)
        assignment = self._slot_of(number).find(number)
        if assignment is not None and assignment.is_done and not assignment.ending:
            assignment.validation_metrics = metrics

    def complete(self, assignment: Assignment, result: WorkResult) -> None:
        """Complete an assignment with the trainer's result."""
        # Uploading and storing a large model takes longer than an idle trainer may be silent.
        self._record_contact(assignment.order.number)
        slot = self._slot(is_auxiliary=assignment.is_auxiliary)
        slot.advances.add(assignment.order.number, assignment.order)
        slot.step_history.on_completed(assignment)
        self._record_success(assignment)
        if assignment.is_auxiliary:
            self._auxiliary_result_at = self._clock()

        study = assignment.order.study
        report = self.program_data.get(study.digest)
        if report is not None and report.state.changes:
            assignment.data_report = report
            if study.privacy.epsilon is None:
                assignment.overlap = "unknown"  # the program splits the changed rows itself
        elif assignment.data_report is None:
            assignment.data_report = report  # it sets or clears the warnings
        elif report is not None:  # the program has sent a report of its own
            state = msgspec.structs.replace(assignment.data_report.state, packages=report.state.packages)
            assignment.data_report = msgspec.structs.replace(assignment.data_report, state=state)
        if assignment.persons.max_rows:
            assignment.data_report = assignment.persons.add_to(assignment.data_report or DataReport())
        assignment.complete(result)

    def on_failure(self, number: int | None, error: OperatorError, why: FailureKind = "task", pid: int = 0) -> None:
        """Record a failure of one assignment or, if ``number`` is None, of the process ``pid`` as a whole."""
        if number is None:
            self._main.loading = None
            self._on_process_failure(pid, str(error))
            return

        slot = self._slot_of(number)
        slot.loading = None
        assignment = self.find(number)
        if assignment is None:
            return
        slot.step_history.on_failed(assignment)
        lacks_step = error.kind == NoStepError.kind  # that has its own absence, and a dry run could add nothing
        self._record_outcome(assignment, has_failed=why == "task" and not lacks_step)
        if not lacks_step:
            self.readiness.on_work(assignment.order, DryRunResult(state="failed", reason=str(error)))
        slot.advances.add(number, assignment.order)
        assignment.fail(error, why)

        study = assignment.order.study.name
        self.failure_kinds[study] = error.kind
        holder = self._holders.get(study)
        # If the failed program polls for all studies, release this study, so that a program for it alone may take over.
        if holder is not None and holder.study is None:
            del self._holders[study]

    def _on_process_failure(self, pid: int, reason: str) -> None:
        """Make a process's failure the trainer's fault, unless another live program holds work."""
        others = [holder for holder in self._holders.values() if holder.caller.pid != pid]
        if any(self._is_alive(holder) for holder in others):
            log.warning("a second training program has failed: %s", reason)
        else:
            self._process_failure = reason

    def _record_success(self, assignment: Assignment) -> None:
        self._record_outcome(assignment, has_failed=False)
        self.failure_kinds.pop(assignment.order.study.name, None)

        warnings: tuple[str, ...] = ()
        if assignment.data_problem == "merged-categories":
            name = assignment.order.study.name
            warnings = (f"a column may have other codes than the study; see p2pfl-node study show {name}",)
        elif assignment.data_report is not None and not assignment.order.study.kind.has_model:
            # The last approval starts an analysis before any dry run.
            warnings = tuple(assignment.data_report.warnings)
        self.readiness.on_work(assignment.order, DryRunResult(state="ready", warnings=warnings))

    def _record_outcome(self, assignment: Assignment, *, has_failed: bool) -> None:
        """Replace or remove the entry of the assignment's study in ``problems``, which all sites see."""
        order = assignment.order
        study = order.study
        shares_problems = study.kind.has_model or study.task.bundle
        if order.kind == INITIAL_MODEL or not shares_problems:
            return

        # The kind depends on the rows and has no noise, so differential privacy would not cover it.
        kind: DataProblem | None = None if study.privacy.epsilon else assignment.data_problem
        if has_failed:
            if not is_failure(kind):
                kind = "other"
        elif is_failure(kind):
            kind = None

        failure: CodeFailure | msgspec.UnsetType = msgspec.UNSET
        names_buffer = assignment.code_failure and assignment.code_failure.buffer is not msgspec.UNSET
        shares_code_failures = (study.task.bundle or names_buffer) and not study.privacy.epsilon
        if has_failed and shares_code_failures:
            failure = assignment.code_failure

        earlier_failures = self.failed_attempts.pop(study.name, 0)
        is_same_start = any(each.study == study.name and each.started_at == order.started_at for each in self.problems)
        if has_failed:
            self.failed_attempts[study.name] = earlier_failures + 1 if is_same_start else 1

        problems = [problem for problem in self.problems if problem.study != study.name]
        if kind:
            problems.append(SiteProblem(study=study.name, started_at=order.started_at, kind=kind, failure=failure))
        self.problems = tuple(problems[-MAX_SITE_PROBLEMS:])
        if has_failed:
            self._failed_work[study.name] = FailedWork(order=order, problem=problems[-1])

    def take_failed_work(self) -> list[FailedWork]:
        """Return each study's latest failure since the previous call. Unlike ``problems``, it outlasts a recovery."""
        failed = list(self._failed_work.values())
        self._failed_work.clear()
        return failed

    def _record_contact(self, number: int) -> None:
        """Record that the program with this work is alive. Its reports may come from any thread or process."""
        is_known = False
        for program in self._holders.values():
            if program.assignment and program.assignment.order.number == number:
                program.contact_at = self._clock()
                is_known = True
        if not is_known and self._auxiliary.find(number) is None:
            self._unknown_program.contact_at = self._clock()


def _is_second_slot(order: WorkOrder) -> bool:
    """Return whether the node may request this work beside a training."""
    return order.kind == INITIAL_MODEL or not order.study.kind.has_model


def _is_same_work(earlier: WorkOrder, order: WorkOrder) -> bool:
    """Return whether an order is the earlier one, or repeats it. Another study's commit changes only ``round``."""
    return all(getattr(earlier, field) == getattr(order, field) for field in ("study", "kind", "study_round", "base"))
