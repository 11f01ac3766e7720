"""Tracks whether this site can run the studies that it has approved. Sans-I/O.

The evidence is the trainer's latest work for a study, or else its dry run. Nothing is stored: after a restart, the
node orders the dry runs again.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

from msgspec.structs import replace

from appliance.common.data_problems import INDEPENDENT_OF_ROWS, TABLE_FAILURES, ReadinessProblem
from appliance.common.ids import StudyName, start_id
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.site.work_orders import WorkOrder
from appliance.task_types.registry import task_type

POLL_TIMEOUT_S = 10.0
"""The time without a request for orders after which no dry run is expected."""

_CHECKING = DryRunResult(state="checking", reason="the trainer's dry run has not finished")
_OWN_PROGRAM = DryRunResult(state="unknown", reason="this site starts its own program for it, which has no dry run")
_VARIANT = DryRunResult(state="unknown", reason="a variant has no dry run of its own")
_NO_DRY_RUN = DryRunResult(state="unknown", reason="a dry run needs the built-in trainer, which is not running")


@dataclass(slots=True)
class SiteStudy:
    """A study that this site has approved, with the results of its latest dry run and work.

    Attributes:
        due_at: the earliest time for a dry run, unless work fails.
        has_own_program: whether the site's own program does the work, so that a dry run would prove nothing.
        is_variant: whether only the approval of another study covers it. That allows only counted runs.
    """

    order: DryRunOrder
    due_at: float = -math.inf
    is_finished: bool = False
    has_own_program: bool = False
    is_variant: bool = False
    dry_run: DryRunResult | None = None
    work: DryRunResult | None = None

    @property
    def has_failed_work(self) -> bool:
        return self.work is not None and self.work.state == "failed"

    @property
    def is_relevant(self) -> bool:
        return not self.is_finished or self.has_failed_work or self.shared_problem is not None

    @property
    def needs_dry_run(self) -> bool:
        """Whether a dry run is possible, and no successful work has made it needless."""
        if self.has_own_program or self.is_variant:
            return False
        return self.work is None or self.has_failed_work

    @property
    def shared_problem(self) -> ReadinessProblem | None:
        """What all members may know of the dry run."""
        if self.dry_run is None or self.dry_run.problem is None:
            return None

        problem = self.dry_run.problem
        if self.order.study.privacy.epsilon is None or problem in INDEPENDENT_OF_ROWS:
            return problem
        # Whether a dry run fails may depend on one row, which private training would tolerate.
        return "other" if problem == "missing-column" else None

    @property
    def would_fail(self) -> bool:
        """Whether the built-in trainer is known to fail in a round, so that no round needs to wait for it."""
        if self.dry_run is None or self.dry_run.state == "partial":
            return False
        if task_type(self.order.study.task).source == "table" and self.shared_problem in TABLE_FAILURES:
            return True
        # Failed work already keeps the rounds from waiting, and its retries notice a remedy sooner.
        return self.shared_problem in INDEPENDENT_OF_ROWS and not self.has_failed_work


class Readiness:
    """The node's side of the dry runs.

    Attributes:
        studies: the approved studies by ``start_id``. The node keeps them up to date.
        is_idle: whether no study is training here, although the training hours allow it. The node keeps it up to date.
    """

    def __init__(self) -> None:
        self.studies: dict[str, SiteStudy] = {}
        self.is_idle = True
        self._polled_at = -math.inf
        self._relevant: list[SiteStudy] | None = None

    def retain(self, ids: Collection[str]) -> None:
        """Forget all other studies. Call it whenever a study is added, finishes or is removed."""
        self._relevant = None
        self.studies = {key: study for key, study in self.studies.items() if key in ids}

    def relevant_studies(self) -> list[SiteStudy]:
        """Return the studies that may need a dry run or have a problem. Most finished studies are not among them."""
        if self._relevant is None:
            self._relevant = [study for study in self.studies.values() if study.is_relevant]
        return self._relevant

    def has_trainer(self, now: float) -> bool:
        """Return whether a trainer takes the orders."""
        return now < self._polled_at + POLL_TIMEOUT_S

    def poll(self, work: WorkOrder | None, now: float) -> list[DryRunOrder]:
        """Return the orders for the trainer, whose current work is ``work``. It ends a dry run that is not listed."""
        self._polled_at = now
        orders = []
        for study in self.relevant_studies():
            is_working = work is not None and work.study.as_approved == study.order.study
            is_due = study.has_failed_work or (now >= study.due_at and not study.is_finished)
            if is_working or not is_due or not study.needs_dry_run:
                continue

            order = _build_order(study, is_idle=self.is_idle and work is None)
            if order.needs_result or not study.is_finished:
                orders.append(order)
        return orders

    def on_dry_run(self, key: str, result: DryRunResult) -> None:
        """Record the result of the order with this ``id``. ``checking`` reports that its data has changed."""
        study = self.studies.get(key)
        if study is None or not study.needs_dry_run:
            return

        if study.is_finished:
            self._relevant = None

        earlier = study.dry_run
        if earlier is None or earlier.problem is None:
            study.dry_run = result
            return

        if result.state in ("checking", "failed") and result.problem is None:
            result = replace(result, problem=earlier.problem)  # it is not resolved yet
        elif result.state == "partial" and earlier.state == "failed" and result.problem == earlier.problem:
            result = earlier  # a full run has confirmed what this one suspects
        elif result.state == "ready" and study.has_failed_work:
            study.work = None  # the cause of that failure is gone
        study.dry_run = result

    def on_own_program(self, name: StudyName) -> None:
        """Record that a program other than the built-in trainer has asked for a study's work."""
        for study in self.studies.values():
            if study.order.study.name == name:
                study.has_own_program = True
                study.dry_run = None

    def on_work(self, order: WorkOrder, result: DryRunResult) -> None:
        """Record that work has made progress, or has failed."""
        study = self.studies.get(start_id(order.study.first_digest, order.started_at))
        if study is None or study.order.study.digest != order.study.digest:
            return

        if study.is_finished:
            self._relevant = None

        study.work = result
        if result.state == "ready":
            study.dry_run = None

    def result(self, study: SiteStudy, now: float) -> DryRunResult:
        """Return the best evidence on a study."""
        dry_run = study.dry_run
        if dry_run is not None and dry_run.state == "failed":
            return dry_run

        is_pending = dry_run is None or dry_run.state == "checking"
        if is_pending and study.needs_dry_run and self.has_trainer(now):
            return _CHECKING
        if study.work is not None:
            return study.work
        if dry_run is not None and not is_pending:
            return dry_run

        if study.has_own_program:
            return _OWN_PROGRAM
        return _VARIANT if study.is_variant else _NO_DRY_RUN


def _build_order(study: SiteStudy, *, is_idle: bool) -> DryRunOrder:
    # Unlike a table, images or a user's code may need the memory or the GPU with which another study trains.
    loads_data = task_type(study.order.study.task).source == "table"
    if is_idle and not study.has_failed_work:
        loads_data = True

    state = "checking" if study.dry_run is None else study.dry_run.state
    needs_result = state == "checking" or (state == "partial" and loads_data)
    # A run without the data can't tell whether an error of the task is gone.
    can_repeat = loads_data or study.shared_problem in INDEPENDENT_OF_ROWS
    has_failed = state == "failed" and can_repeat
    return replace(study.order, loads_data=loads_data, needs_result=needs_result, has_failed=has_failed)
