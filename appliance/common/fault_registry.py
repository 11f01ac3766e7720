"""The faults that a node currently has."""

import logging
from collections.abc import Callable, Iterable
from typing import Any, Self

from appliance.common.errors import (
    TABLE_TOO_LARGE_KIND,
    ApplianceError,
    DiskFullError,
    OperatorError,
    StateError,
    TrainerDiskFullError,
    UnaccountedError,
)
from appliance.common.problems import Problem, faults

log = logging.getLogger(__name__)


class Fault:
    """An entry of ``problems.faults``, with the facts that fill in its texts.

    Attributes:
        area: the affected component, such as ``training``. It has one fault at a time.
        text: the line for the log, and for ``Status.faults``.
    """

    def __init__(self, problem: Problem, **facts: Any) -> None:
        self.problem = problem
        self.facts = facts
        self.area = problem.kind.removeprefix(faults.KIND_PREFIX).format(**facts)
        self.text = problem.line.format(**facts)

    @classmethod
    def from_error(cls, area: str, error: Exception, study: str | None = None) -> Self:
        """Return the fault for an error, which concerns only ``study`` if that is given.

        A storage error gets the area ``state``, which is cleared when a model is next stored. In ``training`` and
        ``checkpoint``, a storage error keeps its area, because it concerns other files than the models.
        """
        if isinstance(error, StateError) and area not in {"training", "checkpoint"}:
            area = "state"

        problem = faults.ERRORS.get(area, faults.OTHER_ERROR)
        if area == "training" and isinstance(error, DiskFullError | TrainerDiskFullError):
            problem = faults.TRAINING_DISK_FULL  # the trainer's log does not show the node's disk
        elif area == "training" and isinstance(error, OperatorError) and error.kind == TABLE_TOO_LARGE_KIND:
            problem = faults.TRAINING_MEMORY
        elif isinstance(error, UnaccountedError):
            problem = faults.TRAINING_UNACCOUNTED

        if isinstance(error, ApplianceError):
            reason = str(error)
        else:
            reason = f"{type(error).__name__}: {error}"
        return cls(problem, area=area, reason=reason, study=study)


class FaultRegistry:
    """Holds reported faults until they are cleared, and collects the faults that follow from a component's state."""

    def __init__(self) -> None:
        self._reported: dict[str, Fault] = {}
        self._sources: list[Callable[[], Iterable[Fault]]] = [self._reported.values]

    def report(self, fault: Fault, unexpected: Exception | None = None) -> None:
        """Record a fault and log it once, with the traceback of an ``unexpected`` error."""
        previous = self._reported.get(fault.area)
        self._reported[fault.area] = fault
        if previous is None or previous.text != fault.text:
            log.error("%s: %s", fault.area, fault.text, exc_info=unexpected)

    def clear(self, area: str, *, has_recovered: bool = True) -> None:
        """Clear the reported fault of an area. If the area had a fault and ``has_recovered``, log the recovery."""
        cleared = self._reported.pop(area, None)
        if cleared is not None and has_recovered:
            log.info("%s: recovered", area)

    def watch(self, source: Callable[[], Iterable[Fault]]) -> None:
        """Include the faults that ``source`` returns at each call of ``active``. The registry does not log them."""
        self._sources.append(source)

    def active(self) -> list[Fault]:
        """Return the current faults, one for each area. A later source overrides an earlier source."""
        by_area = {}
        for source in self._sources:
            for fault in source():
                by_area[fault.area] = fault
        return list(by_area.values())
