"""The faults that a node currently has."""

import logging
from collections.abc import Callable, Iterable
from typing import Any, Self

from appliance.common.errors import ApplianceError, DiskFullError, StateError, TrainerDiskFullError
from appliance.common.problems import Problem, faults

log = logging.getLogger(__name__)


class Fault:
    """An entry of ``problems.faults``, with the facts that fill in its texts.

    Attributes:
        area: the affected component, such as ``training``. It has one fault at a time.
        text: the line for the log, and for ``Status.faults``.
    """

    def __init__(self, problem: Problem, **facts: Any) -> None:
        self.problem, self.facts = problem, facts
        self.area = problem.kind.removeprefix(faults.KIND_PREFIX).format(**facts)
        self.text = problem.line.format(**facts)

    @classmethod
    def from_error(cls, area: str, error: Exception) -> Self:
        """Return the fault for an error.

        Storage errors get the area ``state``, which is cleared when a model is next stored. Those of ``training`` and
        ``checkpoint`` keep their areas, because they concern other files than the models.
        """
        if isinstance(error, StateError) and area not in {"training", "checkpoint"}:
            area = "state"
        problem = faults.ERRORS.get(area, faults.OTHER_ERROR)
        if area == "training" and isinstance(error, DiskFullError | TrainerDiskFullError):
            problem = faults.TRAINING_DISK_FULL  # the trainer's log does not show the node's disk
        reason = str(error) if isinstance(error, ApplianceError) else f"{type(error).__name__}: {error}"
        return cls(problem, area=area, reason=reason)


class FaultRegistry:
    """Holds the faults that are reported until they are cleared, and those that follow from a component's state."""

    def __init__(self) -> None:
        self._reported: dict[str, Fault] = {}
        self._sources: list[Callable[[], Iterable[Fault]]] = [self._reported.values]

    def report(self, fault: Fault, unexpected: Exception | None = None) -> None:
        """Record a fault and log it once, with the traceback of an ``unexpected`` error."""
        previous, self._reported[fault.area] = self._reported.get(fault.area), fault
        if previous is None or previous.text != fault.text:
            log.error("%s: %s", fault.area, fault.text, exc_info=unexpected)

    def clear(self, area: str, *, has_recovered: bool = True) -> None:
        """Clear the reported fault of an area, and log the recovery if there was one."""
        if self._reported.pop(area, None) is not None and has_recovered:
            log.info("%s: recovered", area)

    def watch(self, source: Callable[[], Iterable[Fault]]) -> None:
        """Include the faults that a function finds at each call of ``active``. Logging them is up to its owner."""
        self._sources.append(source)

    def active(self) -> list[Fault]:
        return list({fault.area: fault for source in self._sources for fault in source()}.values())
