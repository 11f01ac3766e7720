"""Single-slot queue that passes work from the node to its trainer, and results back."""

import asyncio
import contextlib
import logging

import msgspec

from appliance.common.clock import Clock
from appliance.common.data_problems import DataProblem, is_failure
from appliance.common.ids import Monotonic, StudyName
from appliance.common.log_throttle import Throttle
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.rounds.participant_state import TrainerStatus
from appliance.federation.runtime.job_dependencies import StudyCode
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.node.api.programs import Caller, Program, QueuedJobs
from appliance.protocol.messages import MAX_SITE_PROBLEMS, SiteProblem
from appliance.site.connection import Ending, FailureKind, WorkHeldError
from appliance.site.work_orders import Assignment, IdlePolicy, SiteInfo, ValidationMetrics, WorkOrder, WorkResult

IDLE_TRAINER_TIMEOUT_S = 20.0
"""Time without contact after which an idle trainer is reported as missing. A restart takes less."""
BUSY_TRAINER_TIMEOUT_S = 300.0
"""Time without contact after which a busy trainer is reported as missing. The Python client reports every few seconds,
and other trainers between mini-batches."""
OTHER_STUDY_TIMEOUT_S, OTHER_WORK_TIMEOUT_S = 60.0, 540.0
"""How long an initial model or an analysis waits for a trainer that polls for another study only, or that is busy.
No training runs meanwhile, and ``study start`` waits for ten minutes."""
REFUSAL_LOG_INTERVAL_S = 3600.0

_NO_TRAINER_MESSAGE = (
    "no trainer is connected: see systemctl status p2pfl-trainer, or start one with p2pfl-node trainer"
)
_UNKNOWN_CALLER = Caller()

log = logging.getLogger(__name__)


class WorkQueue:
    """Holds one assignment at a time. ``run`` blocks the calling thread; all other methods run in the event loop.

    A program holds the work that it polls for, and that of each study whose work it was given, until it disconnects
    or falls silent.

    Attributes:
        queued_jobs: the batch jobs that count as a trainer, although they are not connected yet.
        round_study: the study that this site should be training, if any. The node keeps it up to date.
        evaluations: evaluation results on this site's validation set.
        idle_policy: limits on the trainer's local work while there is no assignment.
        info: this site's name and its studies. The node keeps it up to date.
        code: the studies' bundles and ServerApps. The node sets it once it runs.
        problems: what all sites may know of this site's problems. A failure remains until a retry makes progress.
    """

    def __init__(self, clock: Clock, evaluations: EvaluationStore, queued_jobs: QueuedJobs | None = None) -> None:
        self.evaluations = evaluations
        self.queued_jobs = queued_jobs or QueuedJobs(clock)
        self.round_study: StudyName | None = None
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._holders: dict[StudyName | None, Program] = {}
        # Stands for programs that have not polled yet: they are starting, or their work is from before a restart.
        self._unknown_program = Program(_UNKNOWN_CALLER, None, clock())
        self._refusal_throttle = Throttle(REFUSAL_LOG_INTERVAL_S)
        self._claimed_at = clock()
        self._last_number = 0
        self._unclaimed_since: float | None = None
        self._current: Assignment | None = None
        self._previous: Assignment | None = None
        self._last_completed: Assignment | None = None
        self._work_available = asyncio.Event()
        self._is_closed = False
        self._problem = ""
        self.idle_policy = IdlePolicy()
        self.info = SiteInfo()
        self.code: StudyCode | None = None
        self.problems: tuple[SiteProblem, ...] = ()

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
        if self._problem:
            return TrainerStatus("task", self._problem)
        served = {each.study for each in (self._unknown_program, *self._holders.values()) if self._is_responsive(each)}
        served |= {job.declaration.study for job in self.queued_jobs.active()}
        if not served:
            return TrainerStatus("trainer", _NO_TRAINER_MESSAGE)
        if self.round_study is not None and served.isdisjoint({None, self.round_study}):
            return TrainerStatus("trainer", "no program serves this study", unserved_study=self.round_study)
        return TrainerStatus(job_wait=self._job_wait())

    @property
    def device(self) -> str:
        """The devices that the running programs have named; empty if none has."""
        return ", ".join(sorted({each.device for each in self._holders.values() if self._is_alive(each)} - {""}))

    def _job_wait(self) -> WaitReason | None:
        """Return the wait for a queued job, unless a program has begun the current work."""
        current = self.current
        job = None if current is None or current.fraction_done else self.queued_jobs.find(current.order.study.name)
        if job is None or (self._unclaimed_since is None and self._claimed_at > job.declared_at):
            return None
        reason = f"waiting for this site's queued job {job.declaration.name}".strip()
        return WaitReason(reason, Monotonic(job.declared_at), Monotonic(job.declared_at + job.declaration.timeout_s))

    @property
    def _pending_polls(self) -> int:
        return sum(program.pending_polls for program in set(self._holders.values()))

    def _is_responsive(self, program: Program) -> bool:
        timeout_s = BUSY_TRAINER_TIMEOUT_S if self._is_busy(program) else IDLE_TRAINER_TIMEOUT_S
        return bool(program.pending_polls) or self._clock() - program.contact_at < timeout_s

    def _is_alive(self, program: Program) -> bool:
        return bool(program.open_connections) and self._is_responsive(program)

    def _is_busy(self, program: Program) -> bool:
        """Return whether a program is at the current work, or at training that was interrupted to start a study."""
        current, dispatched = self.current, program.assignment
        if current is None or dispatched is None:
            return False
        return dispatched is current or (current.order.kind == "first" and bool(dispatched.ending))

    def _enqueue(self, assignment: Assignment) -> None:
        # Derived from the clock to stay unique across restarts: the trainer may still be running earlier work.
        self._last_number = max(self._last_number + 1, int(self._clock() * 1e6))
        assignment.order = msgspec.structs.replace(assignment.order, number=self._last_number)
        self._previous, self._current, self._unclaimed_since = self._current, assignment, self._clock()
        self._work_available.set()

    # --- called for the trainer --------------------------------------------------------------------------------------

    @property
    def current(self) -> Assignment | None:
        """The unfinished assignment, if there is one."""
        return None if self._current is None or self._current.is_done else self._current

    def find(self, number: int) -> Assignment | None:
        """Return the current assignment if it has this number. Also records that the trainer is alive."""
        self._record_contact(number)
        current = self.current
        return current if current is not None and current.order.number == number else None

    def on_progress(self, number: int, fraction_done: float, problem: str) -> Ending:
        """Record the trainer's progress, and return whether the work must pause or stop."""
        assignment = self.find(number)
        if assignment is not None:
            assignment.fraction_done, assignment.problem = fraction_done, problem
            if fraction_done:
                self._record_outcome(assignment, has_failed=False)
            return ""
        self._fail_unclaimed_work(
            OTHER_WORK_TIMEOUT_S, "is still busy with earlier work: try again later, or start the study at another site"
        )
        for recent in (self._current, self._previous):
            if recent is not None and recent.order.number == number:
                return recent.ending or "stop"
        return "pause"  # this node has restarted, and may soon request the same training again

    async def next_order(
        self, study: StudyName | None, timeout_s: float, caller: Caller = _UNKNOWN_CALLER
    ) -> WorkOrder | None:
        """Wait up to ``timeout_s`` for a work order for ``study``, or for any study if that is None.

        A trainer that polls during an assignment has restarted, so it gets the same order again.

        Raises:
            WorkHeldError: another program holds this work.
        """
        program = self._hold(study, caller)
        self._problem = ""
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
        if order is not None:
            self._holders[order.study.name] = program
            program.assignment, self._unclaimed_since, self._claimed_at = self.current, None, self._clock()
        else:
            self._fail_unclaimed_work(
                OTHER_STUDY_TIMEOUT_S, f"works only for the study {study}: run the new study's program too"
            )
        return order

    def _hold(self, study: StudyName | None, caller: Caller) -> Program:
        """Make the caller the holder of the work that it polls for. Raises WorkHeldError."""
        if rival := self._find_rival(study, caller):
            work = "this site's work" if study is None else f"this site's work for the study {study}"
            if self._refusal_throttle.allows(work, self._clock()):
                log.warning("refused a second training program, %s: %s holds %s", caller, rival.caller, work)
            raise WorkHeldError(
                f"another program holds {work}: {rival.caller}; stop it first "
                "(for the built-in trainer: systemctl mask --now p2pfl-trainer, or p2pfl-node run --no-trainer)"
            )
        self._holders = {key: each for key, each in self._holders.items() if self._is_responsive(each)}
        program = self._holders.get(study)
        if program is None or (program.caller, program.study) != (caller, study):
            program = self._holders[study] = Program(caller, study, self._clock())
        if caller.connection is not None and caller.connection not in program.connections:
            program.connections = [*program.open_connections, caller.connection]
        return program

    def _find_rival(self, study: StudyName | None, caller: Caller) -> Program | None:
        holder = self._holders.get(study)
        return holder if holder is not None and holder.caller != caller and self._is_alive(holder) else None

    def _fail_unclaimed_work(self, timeout_s: float, reason: str) -> None:
        current, since = self.current, self._unclaimed_since
        if current is None or since is None or self._clock() <= since + timeout_s:
            return
        if self.queued_jobs.find(current.order.study.name):
            return
        if not current.order.study.kind.has_model:
            current.fail("this site's training program serves another study; an analysis needs p2pfl-node trainer")
        elif current.order.kind == "first":
            current.fail(f"this site's training program {reason}")

    def _matching_order(self, program: Program) -> WorkOrder | None:
        order = None if self.current is None else self.current.order
        if order is None or program.study not in {None, order.study.name}:
            return None
        return None if self._find_rival(order.study.name, program.caller) else order

    def on_device(self, assignment: Assignment, name: str) -> None:
        """Record the device of the program that has this assignment."""
        for program in self._holders.values():
            if program.assignment is assignment:
                program.device = name

    def on_validation_metrics(self, number: int, metrics: ValidationMetrics) -> None:
        """Record the validation metrics of the most recently submitted weights."""
        self._record_contact(number)
        if self._last_completed is not None and self._last_completed.order.number == number:
            self._last_completed.validation_metrics = metrics

    def complete(self, assignment: Assignment, result: WorkResult) -> None:
        """Complete the current assignment with the trainer's result."""
        # Uploading and storing a large model takes longer than an idle trainer may be silent.
        self._record_contact(assignment.order.number)
        self._last_completed = assignment
        self._record_outcome(assignment, has_failed=False)
        assignment.complete(result)

    def on_failure(self, number: int | None, reason: str, kind: FailureKind = "task", pid: int = 0) -> None:
        """Record a failure of one assignment or, if ``number`` is None, of the process ``pid`` as a whole."""
        assignment = None if number is None else self.find(number)
        if assignment is not None:
            self._record_outcome(assignment, has_failed=kind == "task")
            assignment.fail(reason, kind)
            holder = self._holders.get(assignment.order.study.name)
            if holder is not None and holder.study is None:  # the study's own program may take over
                del self._holders[assignment.order.study.name]
        elif number is None and any(each.caller.pid != pid and self._is_alive(each) for each in self._holders.values()):
            log.warning("a second training program has failed: %s", reason)
        elif number is None:
            self._problem = reason

    def _record_outcome(self, assignment: Assignment, *, has_failed: bool) -> None:
        order, study = assignment.order, assignment.order.study
        if order.kind == "first" or not (study.kind.has_model or study.task.bundle):
            return
        # The kind depends on the rows and has no noise, so differential privacy would not cover it.
        kind: DataProblem | None = None if study.privacy.epsilon else assignment.data_problem
        if is_failure(kind) != has_failed:
            kind = "other" if has_failed else None
        is_shared = has_failed and study.task.bundle and not study.privacy.epsilon
        failure = assignment.code_failure if is_shared else msgspec.UNSET
        problems = [each for each in self.problems if each.study != study.name]
        problems += [SiteProblem(study.name, order.started_at, kind, failure)] if kind else []
        self.problems = tuple(problems[-MAX_SITE_PROBLEMS:])

    def _record_contact(self, number: int) -> None:
        """Record that the program with this work is alive. Its reports may come from any thread or process."""
        known = [each for each in self._holders.values() if each.assignment and each.assignment.order.number == number]
        for program in known or [self._unknown_program]:
            program.contact_at = self._clock()
