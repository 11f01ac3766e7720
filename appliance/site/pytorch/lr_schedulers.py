"""Recognizes the optimizers and schedulers in ``keep``, and steps a scheduler to the study's position."""

import inspect
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau


def unwrap(kept: Any) -> Any:
    """Return the optimizer or the scheduler inside Accelerate's wrapper, or else the object itself."""
    if type(kept).__name__ == "AcceleratedOptimizer":
        return kept.optimizer
    if type(kept).__name__ == "AcceleratedScheduler":
        return kept.scheduler
    return kept


def is_optimizer(kept: Any) -> bool:
    if not hasattr(kept, "param_groups") or not hasattr(kept, "state_dict"):
        return False
    state = kept.state_dict()
    return "state" in state and "param_groups" in state


def is_scheduler(kept: Any) -> bool:
    return isinstance(kept, LRScheduler) or "Schedul" in type(kept).__name__ or _has_optimizer(kept)


def _has_optimizer(kept: Any) -> bool:
    if isinstance(kept, nn.Module):  # such as DeepSpeed's engine
        return False
    return hasattr(getattr(kept, "optimizer", None), "param_groups") and hasattr(kept, "step")


def optimizer_of(kept: Any) -> Any:
    """Return a scheduler's optimizer; None for any other object."""
    scheduler = unwrap(kept)
    if hasattr(scheduler, "param_groups") or not _has_optimizer(scheduler):
        return None
    return unwrap(scheduler.optimizer)


def is_steppable(kept: Any) -> bool:
    """Return whether an object is a scheduler of PyTorch whose learning rate follows from its number of steps."""
    scheduler = unwrap(kept)
    if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
        return False
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return False
    return read_position(scheduler.state_dict()) is not None


def read_position(state: Any) -> int | None:
    """Return the number of steps in a scheduler's state; None if it is no state of PyTorch's schedulers."""
    if not isinstance(state, Mapping):
        return None
    if "last_epoch" in state:
        return int(state["last_epoch"])
    chained = state.get("_schedulers")
    return read_position(chained[0]) if chained else None


def step_together(counts: Sequence[tuple[Any, int]]) -> None:
    """Step each scheduler by its count, evenly interleaved, because several may change one optimizer's rate."""
    longest = max((count for _, count in counts), default=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # PyTorch expects an optimizer step before each
        for turn in range(longest):
            for scheduler, count in counts:
                if (turn + 1) * count // longest > turn * count // longest:
                    unwrap(scheduler).step()


class SchedulerPositions:
    """Keeps the schedulers of ``keep`` at the position of a site that has trained in all rounds. An object to keep.

    A scheduler's pace is its number of steps for each epoch or step of the loop. Only training shows it, so the first
    round of a scheduler that begins late assumes a pace, and is repeated if that was wrong.

    Attributes:
        untrained: the indexes of the schedulers that no round has trained yet.
        is_guessed: whether the latest round has skipped steps of a scheduler that may not step evenly. That is one
            that has stood still, such as a finished warm-up, or one that may take turns with another.
    """

    def __init__(self, keep: Sequence[Any], expected_paces: Mapping[int, float]) -> None:
        """``expected_paces`` has the paces that a trainer knows, by index."""
        self._schedulers = {index: unwrap(each) for index, each in enumerate(keep) if is_steppable(each)}
        self.untrained = set(self._schedulers)
        self._expected_paces = expected_paces
        self._measured_paces: dict[int, float] = {}
        self._assumed: dict[int, tuple[int, int]] = {}
        """For each scheduler whose pace this round assumes: the steps that it was given, and its position then."""
        self._moved: dict[int, int] = {}
        """The position at this round's start of each scheduler whose state lacked earlier rounds."""
        self._done = 0
        self.is_guessed = False

    def state_dict(self) -> dict[str, list[int]]:
        return {"untrained": sorted(self.untrained)}

    def load_state_dict(self, state: Mapping[str, list[int]]) -> None:
        self.untrained = set(state["untrained"])

    def catch_up(self, built: Sequence[Any], *, trained: int, done: int) -> None:
        """Step the schedulers through the rounds that their state lacks.

        Args:
            built: the state of each object of ``keep`` before any training.
            trained, done: the loop's epochs or steps until the end of the state's round, and until this round.
        """
        self._assumed = {}
        self._moved = {}
        self._done = done
        self.is_guessed = False
        counts = []
        for index, scheduler in self._schedulers.items():
            position = self._position(index)
            progress = position - (read_position(built[index]) or 0)
            if index in self.untrained and not progress:
                skipped = done
                count = round(self._assume_pace(index) * done)
                if done and index not in self._measured_paces:
                    self._assumed[index] = count, position + count
            else:
                skipped = done - trained
                count = round(progress * skipped / max(trained, 1))
                self.is_guessed |= skipped > 0 and not progress
            if skipped > 0:
                self._moved[index] = position + count
                self.is_guessed |= self._shares_optimizer(scheduler)
            counts.append((scheduler, count))
        step_together(counts)

    def finish_round(self, length: int) -> bool:
        """Note a round of ``length`` epochs or steps. Return whether its schedulers had the right positions."""
        self.untrained = set()
        self.is_guessed |= any(self._position(index) == start for index, start in self._moved.items())

        is_right = True
        for index, (count, position) in self._assumed.items():
            pace = (self._position(index) - position) / length
            self._measured_paces[index] = pace
            if round(pace * self._done) != count:
                is_right = False
        return is_right

    def _shares_optimizer(self, scheduler: Any) -> bool:
        optimizer = optimizer_of(scheduler)
        return sum(optimizer_of(each) is optimizer for each in self._schedulers.values()) > 1

    def _assume_pace(self, index: int) -> float:
        if index in self._measured_paces:
            return self._measured_paces[index]
        fails_beyond_end = hasattr(self._schedulers[index], "total_steps")  # OneCycleLR
        return self._expected_paces.get(index, 0.0 if fails_beyond_end else 1.0)

    def _position(self, index: int) -> int:
        return read_position(self._schedulers[index].state_dict()) or 0
