"""Single-slot queue that passes work from the node to its trainer, and results back."""

import asyncio
import contextlib

import msgspec

from appliance.common.clock import Clock
from appliance.common.data_problems import DataProblem, is_failure
from appliance.common.ids import StudyName
from appliance.federation.rounds.participant_state import TrainerStatus
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.protocol.messages import MAX_SITE_PROBLEMS, SiteProblem
from appliance.site.connection import Ending, FailureKind
from appliance.site.work_orders import Assignment, IdlePolicy, ValidationMetrics, WorkOrder, WorkResult

IDLE_TRAINER_TIMEOUT_S = 20.0
"""Time without contact after which an idle trainer is reported as missing. A restart takes less."""
BUSY_TRAINER_TIMEOUT_S = 300.0
"""Time without contact after which a busy trainer is reported as missing. The Python client reports every few seconds,
and other trainers between mini-batches."""
OTHER_STUDY_TIMEOUT_S, OTHER_WORK_TIMEOUT_S = 60.0, 540.0
"""How long an initial model or an analysis waits for a trainer that polls for another study only, or that is busy.
No training runs meanwhile, and ``study start`` waits for ten minutes."""

_NO_TRAINER_MESSAGE = (
    "no trainer is connected: see systemctl status p2pfl-trainer, or start one with p2pfl-node trainer"
)


class WorkQueue:
    """Holds one assignment at a time. ``run`` blocks the calling thread; all other methods run in the event loop.

    Attributes:
        evaluations: evaluation results on this site's validation set.
        idle_policy: limits on the trainer's local work while there is no assignment.
        problems: what all sites may know of this site's problems. A failure remains until a retry makes progress.
    """

    def __init__(self, clock: Clock, evaluations: EvaluationStore) -> None:
        self.evaluations = evaluations
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._last_contact_at = clock()
        self._pending_polls = 0
        self._last_number = 0
        self._unclaimed_since: float | None = None
        self._current: Assignment | None = None
        self._previous: Assignment | None = None
        self._dispatched: Assignment | None = None
        self._last_completed: Assignment | None = None
        self._work_available = asyncio.Event()
        self._is_closed = False
        self._problem = ""
        self.idle_policy = IdlePolicy()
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
        silent_s = self._clock() - self._last_contact_at
        if self._pending_polls or silent_s < (BUSY_TRAINER_TIMEOUT_S if self._is_busy else IDLE_TRAINER_TIMEOUT_S):
            return TrainerStatus()
        return TrainerStatus("trainer", _NO_TRAINER_MESSAGE)

    @property
    def _is_busy(self) -> bool:
        """Whether the trainer is at the current work, or at training that was interrupted to start a study."""
        current, dispatched = self.current, self._dispatched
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
        self._record_contact()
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

    async def next_order(self, study: StudyName | None, timeout_s: float) -> WorkOrder | None:
        """Wait up to ``timeout_s`` for a work order for ``study``, or for any study if that is None.

        A trainer that polls again during an assignment has restarted, so it gets the same order again.
        """
        self._problem, self._dispatched = "", None
        self._pending_polls += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while self._matching_order(study) is None and not self._is_closed:
                        self._work_available.clear()
                        await self._work_available.wait()
        finally:
            self._pending_polls -= 1
            self._record_contact()
        order = self._matching_order(study)
        if order is not None:
            self._dispatched, self._unclaimed_since = self.current, None
        else:
            self._fail_unclaimed_work(
                OTHER_STUDY_TIMEOUT_S, f"works only for the study {study}: run the new study's program too"
            )
        return order

    def _fail_unclaimed_work(self, timeout_s: float, reason: str) -> None:
        current, since = self.current, self._unclaimed_since
        if current is None or since is None or self._clock() <= since + timeout_s:
            return
        if not current.order.study.kind.has_model:
            current.fail("this site's training program serves another study; an analysis needs p2pfl-node trainer")
        elif current.order.kind == "first":
            current.fail(f"this site's training program {reason}")

    def _matching_order(self, study: StudyName | None) -> WorkOrder | None:
        order = None if self.current is None else self.current.order
        return order if order is not None and study in {None, order.study.name} else None

    def on_validation_metrics(self, number: int, metrics: ValidationMetrics) -> None:
        """Record the validation metrics of the most recently submitted weights."""
        self._record_contact()
        if self._last_completed is not None and self._last_completed.order.number == number:
            self._last_completed.validation_metrics = metrics

    def complete(self, assignment: Assignment, result: WorkResult) -> None:
        """Complete the current assignment with the trainer's result."""
        self._record_contact()  # uploading and storing a large model takes longer than an idle trainer may be silent
        self._last_completed = assignment
        self._record_outcome(assignment, has_failed=False)
        assignment.complete(result)

    def on_failure(self, number: int | None, reason: str, kind: FailureKind = "task") -> None:
        """Record a failure of one assignment or, if ``number`` is None, of the trainer as a whole."""
        assignment = None if number is None else self.find(number)
        if assignment is not None:
            self._record_outcome(assignment, has_failed=kind == "task")
            assignment.fail(reason, kind)
        elif number is None:
            self._problem = reason

    def _record_outcome(self, assignment: Assignment, *, has_failed: bool) -> None:
        order, study = assignment.order, assignment.order.study
        if order.kind == "first" or not study.kind.has_model:
            return
        # The kind depends on the rows and has no noise, so differential privacy would not cover it.
        kind: DataProblem | None = None if study.privacy.epsilon else assignment.data_problem
        if is_failure(kind) != has_failed:
            kind = "other" if has_failed else None
        problems = [each for each in self.problems if each.study != study.name]
        problems += [SiteProblem(study.name, order.started_at, kind)] if kind else []
        self.problems = tuple(problems[-MAX_SITE_PROBLEMS:])

    def _record_contact(self) -> None:
        self._last_contact_at = self._clock()
