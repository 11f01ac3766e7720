"""Single-slot queue that passes work from the node to its trainer, and results back."""

import asyncio
import contextlib
import logging

import msgspec

from appliance.common.clock import Clock
from appliance.common.data_problems import DataProblem, is_failure
from appliance.common.errors import NoStepError, OperatorError
from appliance.common.ids import Digest, Monotonic, StudyName
from appliance.common.log_throttle import Throttle
from appliance.common.text_sanitizing import escape_unprintable
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.participant_state import TrainerStatus
from appliance.federation.runtime.job_dependencies import StudyCode
from appliance.federation.runtime.readiness import Readiness
from appliance.federation.runtime.script_reports import ScriptReports
from appliance.federation.storage.data_reports import DataReportStore
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.node.api.program_advances import ProgramAdvances
from appliance.node.api.programs import Caller, Program, QueuedJobs
from appliance.node.api.step_history import StepHistory
from appliance.protocol.data_reports import DataReport
from appliance.protocol.messages import MAX_NAMED_PROGRAMS, MAX_SITE_PROBLEMS, CodeFailure, SiteProblem, SitePrograms
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.site.connection import Ending, FailureKind, ProblemKind, WorkHeldError
from appliance.site.dry_runs import DryRunOrder, DryRunResult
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
"""How long an initial model or an analysis waits for a trainer that polls for another study only. No training runs
meanwhile."""
OTHER_WORK_TIMEOUT_S = 540.0
"""How long an initial model or an analysis waits for a busy trainer. ``study start`` waits for at least ten minutes."""
REFUSAL_LOG_INTERVAL_S = 3600.0

_NO_TRAINER_MESSAGE = (
    "no trainer is connected: see systemctl status p2pfl-trainer, or start one with p2pfl-node trainer"
)
_NO_LEDGER_MESSAGE = (
    "a study with privacy.mechanism needs the trainer's ledger, and this site runs its own training program; stop "
    "that, and run p2pfl-node trainer"
)
_UNKNOWN_CALLER = Caller()

log = logging.getLogger(__name__)


class WorkQueue:
    """Holds one assignment at a time. ``run`` blocks the calling thread; all other methods run in the event loop.

    A program holds the work that it polls for. Once it is given work for a study, it also holds that study's later
    work. No other program gets the held work until the holder disconnects or falls silent.

    Attributes:
        queued_jobs: the batch jobs that count as a trainer, although they are not connected yet.
        evaluations: evaluation results on this site's validation set.
        idle_policy: limits on the trainer's local work while there is no assignment.
        info: this site's name and its studies. The node keeps it up to date.
        code: the studies' bundles and ServerApps. The node sets it once it runs.
        problems: what all sites may know of this site's problems. A failure remains until a retry makes progress.
        readiness: whether this site can run each study that it has approved.
        program_data: the trainer's report on the data of the script or app that it runs, by the study's digest.
        data_reports: where the programs' notices are stored. The node sets it; ``check`` and ``simulate`` have none.
        scripts: the trainer's reports on the bundles' scripts.
        lacks_sandbox: whether the trainer service has reported that systemd did not apply its mounts.
        claims: see ``SiteInfo``.
        advances: has ``SiteInfo.latest_advance``.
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

        self._claimed_at = clock()
        self._last_number = 0
        self._unclaimed_since: float | None = None
        self._current: Assignment | None = None
        self._previous: Assignment | None = None
        self._last_completed: Assignment | None = None
        self._work_available = asyncio.Event()
        self._is_closed = False
        self._process_failure = ""
        self._loading: WaitReason | None = None
        self._step_history = StepHistory()

        self.idle_policy = IdlePolicy()
        self.info = SiteInfo()
        self.code: StudyCode | None = None
        self.problems: tuple[SiteProblem, ...] = ()
        self.failed_attempts: dict[StudyName, int] = {}
        self.failure_kinds: dict[StudyName, str] = {}
        self.readiness = Readiness()
        self.program_data: dict[Digest, DataReport] = {}
        self.data_reports: DataReportStore | None = None
        self.scripts = ScriptReports(clock)
        self.lacks_sandbox = False
        self.claims = 0
        self.advances = ProgramAdvances()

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
        if self._loading is not None:
            return TrainerStatus(job_wait=self._loading, is_loading=True)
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
        current = self.current
        if current is None or current.fraction_done:
            return None
        job = self.queued_jobs.find(current.order.study.name)
        if job is None:
            return None
        is_claimed = self._unclaimed_since is None
        if is_claimed and self._claimed_at > job.declared_at:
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
        """Return whether a program is doing the current work, or training that was interrupted to start a study."""
        current = self.current
        dispatched = program.assignment
        if current is None or dispatched is None:
            return False
        if dispatched is current:
            return True

        is_starting_study = current.order.kind == INITIAL_MODEL
        return is_starting_study and bool(dispatched.ending)

    def _enqueue(self, assignment: Assignment) -> None:
        # Derived from the clock to stay unique across restarts: the trainer may still be running earlier work.
        microseconds = int(self._clock() * 1e6)
        self._last_number = max(self._last_number + 1, microseconds)
        assignment.order = msgspec.structs.replace(assignment.order, number=self._last_number)

        self._previous = self._current
        self._current = assignment
        self._unclaimed_since = self._clock()
        self._work_available.set()

    # --- called for the trainer --------------------------------------------------------------------------------------

    @property
    def current(self) -> Assignment | None:
        """The unfinished assignment, if there is one."""
        if self._current is None or self._current.is_done:
            return None
        return self._current

    def find(self, number: int) -> Assignment | None:
        """Return the current assignment if it has this number. Also records that the trainer is alive."""
        self._record_contact(number)
        current = self.current
        if current is None or current.order.number != number:
            return None
        return current

    def on_progress(self, number: int, fraction_done: float, problem: str, kind: ProblemKind = "other") -> Ending:
        """Record the trainer's progress. Return "pause" or "stop" if the work must end, and "" if it continues."""
        if problem and kind == "loading":
            self._loading = self._loading or WaitReason(reason=problem, since=self._clock(), until=None)
            problem = ""
        else:
            self._loading = None

        self.advances.on_progress(number, fraction_done, self._current_order)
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

        self._fail_unclaimed_work(
            OTHER_WORK_TIMEOUT_S, "is still busy with earlier work: try again later, or start the study at another site"
        )

        for recent in (self._current, self._previous):
            if recent is not None and recent.order.number == number:
                return recent.ending or "stop"
        return "pause"  # this node has restarted, and may soon request the same training again

    def on_steps(self, number: int, steps: int | None) -> None:
        """Record that a program has advanced, which counts for the current work even if ``number`` is an earlier one.

        After a pause or a restart of the node, a script first finishes its epoch, and may then submit that result.
        The steps of another round do not say how much of the current work is done.
        """
        self._record_contact(number)
        if steps is not None:
            self.advances.add(number, self._current_order, has_trained=steps > 0)
        assignment = self.current
        if assignment is None:
            return

        assignment.advances += 1
        if steps is None or not self._is_same_training(number, assignment.order):
            return
        assignment.has_begun = True
        self._step_history.on_steps(assignment, steps, self._clock())
        if not assignment.has_recovered and self._step_history.has_passed_failure(assignment):
            assignment.has_recovered = True
            self._record_success(assignment)

    def on_hang(self, assignment: Assignment, report: HangReport) -> None:
        if report.text or not report.stalled_s:  # a long gap after a restart does not withdraw the report on it
            assignment.hang = escape_unprintable(report.text)
        assignment.stalled_since = self._clock() - report.stalled_s if report.stalled_s else None

    @property
    def _current_order(self) -> WorkOrder | None:
        return None if self.current is None else self.current.order

    def _is_same_training(self, number: int, order: WorkOrder) -> bool:
        """Return whether the work with this number is ``order``, or the interrupted work that it repeats."""
        if number == order.number:
            return True
        if self._previous is None or self._previous.order.number != number:
            return False
        earlier = self._previous.order
        return (earlier.study.digest, earlier.kind, earlier.round) == (order.study.digest, order.kind, order.round)

    async def next_order(
        self, study: StudyName | None, timeout_s: float, caller: Caller = _UNKNOWN_CALLER
    ) -> WorkOrder | None:
        """Wait up to ``timeout_s`` for a work order for ``study``, or for any study if that is None.

        A trainer that polls during an assignment has restarted, so it gets the same order again.

        Raises:
            WorkHeldError: another program holds this work.
        """
        if caller.is_auxiliary:
            program = Program(caller=caller, study=study, contact_at=self._clock())
        else:
            program = self._register_holder(study, caller)
            self._loading = None
        self._process_failure = ""
        if study is not None:
            self.readiness.on_own_program(study)

        program.pending_polls += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while self._matching_order(program) is None and not self._is_closed:
                        self._work_available.clear()
                        await self._work_available.wait()
        finally:
            program.pending_polls -= 1
            program.contact_at = self._clock()

        order = self._matching_order(program)
        if order is not None and order.study.is_private_script and not caller.is_trainer:
            self.on_failure(order.number, OperatorError(_NO_LEDGER_MESSAGE))  # the program keeps the work
            return None
        if order is not None:
            if not caller.is_auxiliary:
                self._holders[order.study.name] = program
            program.assignment = self.current
            if self.current is not None:
                self.current.is_with_trainer = caller.is_trainer
            self.claims += 1
            self.advances.on_claimed(order, caller)
            self._unclaimed_since = None
            self._claimed_at = self._clock()
        elif study is None:
            self._fail_unclaimed_work(OTHER_STUDY_TIMEOUT_S, "has not taken the work: see its log")
        else:
            self._fail_unclaimed_work(
                OTHER_STUDY_TIMEOUT_S, f"works only for the study {study}: run the new study's program too"
            )
        return order

    def dry_run_orders(self) -> list[DryRunOrder]:
        """Return the dry runs that the built-in trainer should do."""
        return self.readiness.poll(self._current_order, self._clock())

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
        current = self.current
        if current is None or self._unclaimed_since is None:
            return
        if self._clock() <= self._unclaimed_since + timeout_s:
            return
        if self.queued_jobs.find(current.order.study.name):
            return

        if not current.order.study.kind.has_model:
            current.fail("this site's training program serves another study; an analysis needs p2pfl-node trainer")
        elif current.order.kind == INITIAL_MODEL:
            current.fail(f"this site's training program {reason}")

    def _matching_order(self, program: Program) -> WorkOrder | None:
        """Return the current work order if the program polls for its study and no other program holds that study."""
        current = self.current
        if current is None:
            return None

        caller = program.caller
        if caller.is_trainer and caller.is_auxiliary != current.is_auxiliary:
            return None  # a site's own programs take both kinds of work

        order = current.order
        if program.study not in {None, order.study.name}:
            return None
        if self._find_other_holder(order.study.name, program.caller):
            return None
        return order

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
        if self._last_completed is not None and self._last_completed.order.number == number:
            self._last_completed.validation_metrics = metrics

    def complete(self, assignment: Assignment, result: WorkResult) -> None:
        """Complete the current assignment with the trainer's result."""
        # Uploading and storing a large model takes longer than an idle trainer may be silent.
        self._record_contact(assignment.order.number)
        self.advances.add(assignment.order.number, assignment.order)
        self._last_completed = assignment
        self._step_history.on_completed(assignment)
        self._record_success(assignment)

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
        self._loading = None
        if number is None:
            self._on_process_failure(pid, str(error))
            return

        assignment = self.find(number)
        if assignment is None:
            return
        self._step_history.on_failed(assignment)
        lacks_step = error.kind == NoStepError.kind  # that has its own absence, and a dry run could add nothing
        self._record_outcome(assignment, has_failed=why == "task" and not lacks_step)
        if not lacks_step:
            self.readiness.on_work(assignment.order, DryRunResult(state="failed", reason=str(error)))
        self.advances.add(number, assignment.order)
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
        shares_code_failures = study.task.bundle and not study.privacy.epsilon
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

    def _record_contact(self, number: int) -> None:
        """Record that the program with this work is alive. Its reports may come from any thread or process."""
        is_known = False
        for program in self._holders.values():
            if program.assignment and program.assignment.order.number == number:
                program.contact_at = self._clock()
                is_known = True
        if not is_known:
            self._unknown_program.contact_at = self._clock()
