"""Single-slot queue that passes work from the node to its trainer, and results back."""

import asyncio
import contextlib

import msgspec

from appliance.common.clock import Clock
from appliance.common.ids import StudyName
from appliance.rounds.participant_state import TrainerStatus
from appliance.site.client import Ending, FailureKind
from appliance.site.work import Assignment, IdlePolicy, Quality, WorkOrder, WorkResult
from appliance.storage.evaluations import EvaluationStore

COMES_WITHIN_S = 20.0
"""Time without contact after which an idle trainer is reported as missing. A restart takes less."""
SILENT_FOR_S = 300.0
"""The same for a busy trainer, which reports after each mini-batch. No mini-batch takes this long."""

_ABSENT = "no trainer is connected: see systemctl status p2pfl-trainer, or start one with p2pfl-node trainer"


class WorkQueue:
    """Holds one assignment at a time. ``run`` blocks the calling thread; all other methods run in the event loop.

    Attributes:
        evaluations: evaluation results on this site's validation set.
        idle_policy: limits on the trainer's local work while there is no assignment.
    """

    def __init__(self, clock: Clock, judgements: EvaluationStore) -> None:
        self.judgements = judgements
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._heard_at = clock()
        self._waiting = 0
        self._number = 0
        self._present: Assignment | None = None
        self._former: Assignment | None = None
        self._is_taken = False
        self._done: Assignment | None = None
        self._laid = asyncio.Event()
        self._is_closed = False
        self._problem = ""
        self.spare = IdlePolicy()

    # --- called by the node ------------------------------------------------------------------------------------------

    def do(self, assignment: Assignment) -> WorkResult | None:
        """Queue an assignment and block until it ends. Returns and raises like ``Assignment.wait``."""
        self._loop.call_soon_threadsafe(self._lay, assignment)
        return assignment.wait()

    def close(self) -> None:
        """Release all pending long polls, for shutdown."""
        self._is_closed = True
        self._laid.set()

    def standing(self) -> TrainerStatus:
        """Return whether the trainer is healthy, or its fault."""
        if self._problem:
            return TrainerStatus("task", self._problem)
        works = self._is_taken and self.present is not None
        silent_s = self._clock() - self._heard_at
        if self._waiting or silent_s < (SILENT_FOR_S if works else COMES_WITHIN_S):
            return TrainerStatus()
        return TrainerStatus("trainer", _ABSENT)

    def _lay(self, assignment: Assignment) -> None:
        # Derived from the clock to stay unique across restarts: the trainer may still be running earlier work.
        self._number = max(self._number + 1, int(self._clock() * 1e6))
        assignment.order = msgspec.structs.replace(assignment.order, number=self._number)
        self._former, self._present, self._is_taken = self._present, assignment, False
        self._laid.set()

    # --- called for the trainer --------------------------------------------------------------------------------------

    @property
    def present(self) -> Assignment | None:
        """The unfinished assignment, if there is one."""
        return None if self._present is None or self._present.is_over else self._present

    def find(self, number: int) -> Assignment | None:
        """Return the current assignment if it has this number. Also records that the trainer is alive."""
        self._heard()
        present = self.present
        return present if present is not None and present.order.number == number else None

    def progress(self, number: int, share: float, problem: str) -> Ending:
        """Record the trainer's progress, and return whether the work must pause or stop."""
        assignment = self.find(number)
        if assignment is not None:
            assignment.share, assignment.problem = share, problem
            return ""
        for last in (self._present, self._former):
            if last is not None and last.order.number == number:
                return last.ending or "stop"
        return "pause"  # this node has restarted, and may soon request the same training again

    async def next(self, study: StudyName | None, within_s: float) -> WorkOrder | None:
        """Wait up to ``timeout_s`` for a work order for ``study``, or for any study if that is None.

        A trainer that polls again during an assignment has restarted, so it gets the same order again.
        """
        self._problem = ""
        self._waiting += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(within_s):
                    while self._order_of(study) is None and not self._is_closed:
                        self._laid.clear()
                        await self._laid.wait()
        finally:
            self._waiting -= 1
            self._heard()
        order = self._order_of(study)
        self._is_taken = self._is_taken or order is not None
        return order

    def _order_of(self, study: StudyName | None) -> WorkOrder | None:
        order = None if self.present is None else self.present.order
        return order if order is not None and study in {None, order.study.name} else None

    def judged(self, number: int, quality: Quality) -> None:
        """Record the validation metrics of the most recently submitted weights."""
        self._heard()
        if self._done is not None and self._done.order.number == number:
            self._done.quality = quality

    def hand_in(self, assignment: Assignment, finished: WorkResult) -> None:
        """Complete the current assignment with the trainer's result."""
        self._done = assignment
        assignment.hand_in(finished)

    def failed(self, number: int | None, reason: str, why: FailureKind = "task") -> None:
        """Record a failure of one assignment or, if ``number`` is None, of the trainer as a whole."""
        assignment = None if number is None else self.find(number)
        if assignment is not None:
            assignment.fail(reason, why)
        elif number is None:
            self._problem = reason

    def _heard(self) -> None:
        self._heard_at = self._clock()
