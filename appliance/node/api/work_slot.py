"""The assignments of one of the trainer's two task processes, and what is known of their progress."""

from dataclasses import dataclass

from appliance.federation.rounds.actions import WaitReason
from appliance.node.api.program_advances import ProgramAdvances
from appliance.node.api.step_history import StepHistory
from appliance.site.work_orders import Assignment, WorkOrder

_REMEMBERED_WORKS = 2
"""A program may still report on this many assignments that have ended."""


@dataclass(slots=True, eq=False)
class QueuedWork:
    """An assignment in the queue. ``claimed_at`` is when a program last got its order; None if none has."""

    assignment: Assignment
    queued_at: float
    claimed_at: float | None = None


class WorkSlot:
    """The work of the main process or of the auxiliary process. A site's own programs take work from both.

    Attributes:
        claims: see ``SiteInfo``.
        advances: has ``SiteInfo.latest_advance``.
        loading: the wait for the loading of data; None if no data is being loaded.
    """

    def __init__(self) -> None:
        self.claims = 0
        self.advances = ProgramAdvances()
        self.step_history = StepHistory()
        self.loading: WaitReason | None = None
        self._works: list[QueuedWork] = []

    def add(self, assignment: Assignment, now: float) -> None:
        ended = [work for work in self._works if work.assignment.is_done]
        for work in ended[:-_REMEMBERED_WORKS]:
            self._works.remove(work)
        self._works.append(QueuedWork(assignment=assignment, queued_at=now))

    @property
    def unfinished(self) -> list[QueuedWork]:
        """The work that the trainer has taken, and then the rest, from the oldest."""
        works = [work for work in self._works if not work.assignment.is_done]
        return sorted(works, key=lambda work: not work.assignment.is_with_trainer)

    @property
    def current(self) -> Assignment | None:
        """The assignment that the process is doing, or must do next; None if it has none."""
        works = self.unfinished
        return works[0].assignment if works else None

    @property
    def current_order(self) -> WorkOrder | None:
        current = self.current
        return None if current is None else current.order

    @property
    def latest(self) -> Assignment | None:
        """The most recently queued assignment, even if it has ended."""
        return self._works[-1].assignment if self._works else None

    def find(self, number: int) -> Assignment | None:
        """Return the unfinished or recently ended assignment with this number; None if there is none."""
        for work in self._works:
            if work.assignment.order.number == number:
                return work.assignment
        return None
