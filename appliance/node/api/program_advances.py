"""The latest advance of a site's programs, by which the trainer tells a slow program from one that hangs."""

from appliance.node.api.programs import Caller
from appliance.protocol.model_metadata import FINAL_EVALUATION, INITIAL_MODEL, STATISTICS_ROUND
from appliance.site.work_orders import ProgramAdvance, WorkOrder

_REMEMBERED_WORKS = 16


class ProgramAdvances:
    """Unlike ``Assignment.advances``, it also counts the beginning and the end of a work, and a work that is over."""

    def __init__(self) -> None:
        self.latest: ProgramAdvance | None = None
        self._orders: dict[int, WorkOrder] = {}
        self._fractions: dict[int, float] = {}
        self._program: Caller | None = None
        self._round: int | None = None
        self._passed_rounds = 0
        """Counted here, because a round may be shorter than the time between two looks of the trainer."""

    def on_claimed(self, order: WorkOrder, program: Caller) -> None:
        """Remember a work. This is no advance, because a background thread of a hung script may poll."""
        if program != self._program:
            self._program = program
            self._round = None
            self._passed_rounds = 0
        self._orders[order.number] = order
        _forget_oldest(self._orders)

    def on_progress(self, number: int, fraction_done: float, current: WorkOrder | None) -> None:
        """Count a work's first report, and a rising fraction. Heartbeats repeat the latest fraction."""
        previous = self._fractions.get(number)
        self._fractions[number] = fraction_done
        _forget_oldest(self._fractions)
        if previous is None or fraction_done > previous:
            self.add(number, current, has_trained=fraction_done > 0)

    def add(self, number: int, current: WorkOrder | None, *, has_trained: bool = False) -> None:
        """Count an advance. A work from before this node's restart is taken for one of the ``current`` study."""
        order = self._orders.get(number)
        if order is not None and order.kind not in (INITIAL_MODEL, STATISTICS_ROUND):
            self._passed_rounds += self._round not in (None, order.study_round)
            self._round = order.study_round

        order = order or current
        if order is None:
            return
        count = 1 if self.latest is None else self.latest.count + 1
        self.latest = ProgramAdvance(
            count=count,
            study=order.study.digest,
            passed_rounds=self._passed_rounds,
            has_trained=has_trained,
            is_final_evaluation=order.kind == FINAL_EVALUATION,
        )


def _forget_oldest(works: dict[int, WorkOrder] | dict[int, float]) -> None:
    if len(works) > _REMEMBERED_WORKS:
        del works[next(iter(works))]
