"""Computes an optimizer's rate under an amended schedule, by stepping its schedulers again from their start.

A state shows how often each scheduler has stepped, but neither in which order nor what the script itself has done to
the rate. Replaying the previous schedule, and comparing the result with the kept rate, reveals both.
"""

import copy
import math
import warnings
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import LambdaLR, SequentialLR

from appliance.site.pytorch.built_state import copy_state
from appliance.site.pytorch.lr_schedulers import read_position, step_together

Groups = Sequence[Mapping[str, Any]]
_Order = list[list[int]]
"""Phases that follow each other, each with the indexes of the schedulers that step together in it."""
_TOLERANCE = 1e-6
"""A rate may be a tensor of single precision."""


class UnknownRateError(ValueError):
    """The kept state does not determine the rate of the amended schedule."""


class Course(NamedTuple):
    """A scheduler with its state as the amended script builds it, and with its kept state."""

    scheduler: Any
    built: Any
    kept: Any


class PreviousSchedule(NamedTuple):
    """The previous revision's parameter groups, as built and as kept, and its schedulers' states as built."""

    built_groups: Groups
    kept_groups: Groups
    built_states: Sequence[Any]


def has_other_function(scheduler: Any, kept: Any) -> bool:
    """Load a kept state, which lacks the function of a LambdaLR, and return whether that now gives another rate."""
    scheduler.load_state_dict(copy_state(kept))
    return _contradicts_last_rate(scheduler)


def _contradicts_last_rate(scheduler: Any) -> bool:
    if isinstance(scheduler, SequentialLR):
        active = bisect_right(scheduler._milestones, scheduler.last_epoch)
        return _contradicts_last_rate(scheduler._schedulers[active])
    if not isinstance(scheduler, LambdaLR):
        return any(map(_contradicts_last_rate, getattr(scheduler, "_schedulers", ())))

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # PyTorch expects this call only within a step
        return not _are_close(scheduler.get_lr(), scheduler.get_last_lr())


def has_same_layout(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether two states are of the same kinds of schedulers, including those that they combine."""
    parts = one.get("_schedulers", ())
    other_parts = other.get("_schedulers", ())
    if one.keys() != other.keys() or len(parts) != len(other_parts):
        return False
    return all(map(has_same_layout, parts, other_parts))


class ScheduleReplay:
    """Steps an optimizer's schedulers to their kept positions. Its parameter groups must have their initial rates."""

    def __init__(self, optimizer: Any, courses: Sequence[Course]) -> None:
        self._optimizer = optimizer
        self._courses = courses
        self._groups = []
        for group in optimizer.param_groups:
            self._groups.append({key: copy.deepcopy(value) for key, value in group.items() if key != "params"})

    def run(self, previous: PreviousSchedule | None) -> None:
        """Raises UnknownRateError, and then leaves the optimizer and the schedulers at their start.

        Args:
            previous: None if the schedule has other schedulers, so that it inherits no change of the rate.
        """
        built = [course.built for course in self._courses]
        try:
            explanations = self._explain(previous)
            outcomes = []
            for order, factors in explanations:
                self._replay(self._groups, built, order)
                self._scale_rates(factors)
                outcomes.append(_read_rates(self._optimizer.param_groups))
            if not all(_are_close(outcomes[0], outcome) for outcome in outcomes):
                raise UnknownRateError(
                    "the new rate depends on the order in which its optimizer's schedulers have stepped "
                    "(SequentialLR or ChainedScheduler would state that order)"
                )
        except UnknownRateError:
            self._replay(self._groups, built, [])
            raise

    def _explain(self, previous: PreviousSchedule | None) -> list[tuple[_Order, list[float]]]:
        """Return the orders that may have led to the kept rates, each with the factors that the script must add."""
        orders = self._list_orders()
        ones = [1.0] * len(self._groups)
        if previous is None:
            return [(order, ones) for order in orders]

        kept_rates = _read_rates(previous.kept_groups)
        replayed = [self._replay_previous(previous, order) for order in orders]
        exact = [order for order, rates in zip(orders, replayed, strict=True) if _are_close(rates, kept_rates)]
        if exact:
            return [(order, ones) for order in exact]

        factors = [list(map(_find_factor, rates, kept_rates)) for rates in replayed]
        return list(zip(orders, factors, strict=True))

    def _list_orders(self) -> list[_Order]:
        indexes = list(range(len(self._courses)))
        if len(indexes) < 2:
            return [[indexes]]
        in_turn = [[index] for index in indexes]
        return [in_turn, in_turn[::-1], [indexes[::-1]], [indexes]]

    def _replay_previous(self, previous: PreviousSchedule, order: _Order) -> list[float]:
        if not any(has_other_function(course.scheduler, course.kept) for course in self._courses):
            self._replay(previous.built_groups, previous.built_states, order)
            return _read_rates(self._optimizer.param_groups)

        # The previous function is gone, but each scheduler's state has the last rates that it has set.
        last = self._courses[order[-1][-1]]
        return [float(rate) for rate in last.kept["_last_lr"]]

    def _replay(self, groups: Groups, states: Sequence[Any], order: _Order) -> None:
        for group, values in zip(self._optimizer.param_groups, groups, strict=True):
            for key in (group.keys() & values.keys()) - {"params"}:
                group[key] = copy.deepcopy(values[key])

        counts = []
        for course, state in zip(self._courses, states, strict=True):
            course.scheduler.load_state_dict(copy_state(state))
            count = (read_position(course.kept) or 0) - (read_position(state) or 0)
            counts.append((course.scheduler, count))
        for phase in order:
            step_together([counts[index] for index in phase])

    def _scale_rates(self, factors: Sequence[float]) -> None:
        for group, factor in zip(self._optimizer.param_groups, factors, strict=True):
            group["lr"] *= factor


def _find_factor(scheduled: float, kept: float) -> float:
    if _are_close([scheduled], [kept]):
        return 1.0
    if kept > scheduled:  # such as a floor under a rate of almost 0, whose factor would be enormous
        raise UnknownRateError("the script has raised the rate above its schedule's")
    return kept / scheduled


def _read_rates(groups: Groups) -> list[float]:
    return [float(group["lr"]) for group in groups]


def _are_close(rates: Sequence[Any], others: Sequence[Any]) -> bool:
    pairs = zip(rates, others, strict=True)
    return all(math.isclose(float(one), float(other), rel_tol=_TOLERANCE) for one, other in pairs)
