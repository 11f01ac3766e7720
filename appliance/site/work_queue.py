"""Hands work from the node to its trainer, and the results back."""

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
"""A trainer that restarts is back within this time, so the node does not report it as missing."""
SILENT_FOR_S = 300.0
"""A working trainer reports after each mini-batch, and no mini-batch takes this long."""

_ABSENT = "no trainer asks for work: see systemctl status p2pfl-trainer, or start one by p2pfl-node trainer"


class WorkQueue:
    """Holds one assignment at a time. ``do`` blocks the calling thread; all other methods run in the event loop.

    Attributes:
        judgements: how good models are on this site's held-out rows.
        spare: what the trainer may do while there is no assignment.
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

    # --- the node's side ---------------------------------------------------------------------------------------------

    def do(self, assignment: Assignment) -> WorkResult | None:
        """Have a trainer do an assignment. Returns and raises as ``Assignment.wait``."""
        self._loop.call_soon_threadsafe(self._lay, assignment)
        return assignment.wait()

    def close(self) -> None:
        """End all requests that wait for work, because the node ends."""
        self._is_closed = True
        self._laid.set()

    def standing(self) -> TrainerStatus:
        """Return whether the trainer works, or what is wrong with it."""
        if self._problem:
            return TrainerStatus("task", self._problem)
        works = self._is_taken and self.present is not None
        silent_s = self._clock() - self._heard_at
        if self._waiting or silent_s < (SILENT_FOR_S if works else COMES_WITHIN_S):
            return TrainerStatus()
        return TrainerStatus("trainer", _ABSENT)

    def _lay(self, assignment: Assignment) -> None:
        # From the clock, so that numbers stay unique after a restart: the trainer may still do work from before it.
        self._number = max(self._number + 1, int(self._clock() * 1e6))
        assignment.order = msgspec.structs.replace(assignment.order, number=self._number)
        self._former, self._present, self._is_taken = self._present, assignment, False
        self._laid.set()

    # --- the trainer's side ------------------------------------------------------------------------------------------

    @property
    def present(self) -> Assignment | None:
        """The assignment that somebody waits for; None if nobody waits."""
        return None if self._present is None or self._present.is_over else self._present

    def find(self, number: int) -> Assignment | None:
        """Return the present assignment if it has this number. Called whenever the trainer reports on an assignment."""
        self._heard()
        present = self.present
        return present if present is not None and present.order.number == number else None

    def progress(self, number: int, share: float, problem: str) -> Ending:
        """Take the trainer's progress; return whether and how the work must end early."""
        assignment = self.find(number)
        if assignment is not None:
            assignment.share, assignment.problem = share, problem
            return ""
        for last in (self._present, self._former):
            if last is not None and last.order.number == number:
                return last.ending or "stop"
        return "pause"  # this node has restarted, and may soon ask for the same training

    async def next(self, study: StudyName | None, within_s: float) -> WorkOrder | None:
        """Wait up to ``within_s`` for an order, of this study or of any, and return it.

        A trainer that asks again has restarted, so it gets the same order again.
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
        """Take the trainer's judgement of the weights that it has handed in."""
        self._heard()
        if self._done is not None and self._done.order.number == number:
            self._done.quality = quality

    def hand_in(self, assignment: Assignment, finished: WorkResult) -> None:
        """Take the result of the present assignment."""
        self._done = assignment
        assignment.hand_in(finished)

    def failed(self, number: int | None, reason: str, why: FailureKind = "task") -> None:
        """Take a failure: the trainer can't do this assignment, or can't work at all (``number`` is None)."""
        assignment = None if number is None else self.find(number)
        if assignment is not None:
            assignment.fail(reason, why)
        elif number is None:
            self._problem = reason

    def _heard(self) -> None:
        self._heard_at = self._clock()
