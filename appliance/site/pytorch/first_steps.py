"""Looks at sampled weights around a round's first steps, for a return to the site's own earlier weights."""

import contextlib
from collections.abc import Callable, Iterator
from typing import NoReturn

import numpy as np
from torch import nn
from torch.optim import Optimizer

from appliance.site.pytorch import weight_moves
from appliance.site.pytorch.module_calls import listening_to_calls
from appliance.site.pytorch.weight_copies import RoundStart, WeightCopies
from appliance.site.pytorch.weight_samples import Sample, take_samples
from appliance.site.step_listeners import listening_to_steps
from appliance.system.steps import has_compiled

_MAX_MOVES = 13
"""Lookahead returns to its copy after five or six steps, or after ten."""
_MAX_LOOKS = 300
"""Many forward passes may precede a step."""


class FirstSteps:
    """The step of an optimizer that has no copy of the weights is beyond suspicion, whatever its length and direction.

    Args:
        fail: is called with what has overwritten the global model, at once, because an epoch may take hours.
    """

    def __init__(
        self, start: RoundStart, copies: WeightCopies, earlier_step_length: float, fail: Callable[[str], NoReturn]
    ) -> None:
        self._fail = fail
        self._culprit = ""
        self._tensors = start.tensors
        self._count = start.count
        self._copies = copies
        self._earlier_step_length = earlier_step_length

        self._latest = start.base
        self._base = start.base
        self._gaps = [np.concatenate(each) - np.concatenate(start.base) for each in start.earlier]
        self._lengths: list[float] = []
        self._first_step: tuple[Sample, str] | None = None
        self._looks = 0
        self._depth = 0
        """How many optimizers are within ``step``, because one may wrap another."""
        self._has_stepped = False
        self._is_stepped_directly = False
        """Whether an optimizer's step has changed the model."""

    @property
    def step_length(self) -> float:
        """The length of the longest step that was seen; that of an earlier round if none was."""
        return max(self._lengths, default=self._earlier_step_length)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        with (
            listening_to_steps(self._before_step, is_before=True),
            listening_to_steps(self._after_step),
            contextlib.nullcontext() if has_compiled() else listening_to_calls(self._on_call),
        ):
            yield

    def _on_call(self, module: nn.Module) -> None:
        """Notice steps by hand. With an optimizer, a forward pass may have temporary weights, as in SAM."""
        if self._has_stepped or self._depth or self._is_over:
            return
        if any(each is self._tensors[0] for each in module._parameters.values()):
            self._look_between_steps()

    def on_pause(self, *, is_after_step: bool) -> None:
        """After an epoch, the change since the last look may be that of many steps, unless an optimizer showed them."""
        if self._culprit:  # the script has caught the error
            self._fail(self._culprit)
        if is_after_step or self._has_stepped:
            self._look_between_steps()
        if not is_after_step:
            self._blame_holder(self._copies.find_working_copy())

    def _before_step(self, optimizer: Optimizer) -> None:
        self._depth += 1
        if self._depth == 1 and not self._is_over:
            self._look_between_steps()
            self._copies.before_step(optimizer, self._latest)
            if not self._has_stepped:
                self._judge_start()

    def _judge_start(self) -> None:
        """Judge what has happened to the global model before the first step."""
        self._blame_holder(self._copies.find_averaged(self._base, self._latest))
        change = np.concatenate(self._latest) - np.concatenate(self._base)
        if any(gap.any() and np.array_equal(change, gap) for gap in self._gaps):
            self._blame("before its first step, the model was overwritten with a copy of its weights")

    def _after_step(self, optimizer: Optimizer) -> None:
        self._depth = max(self._depth - 1, 0)
        if self._depth or self._is_over:
            return

        self._has_stepped = True
        before = self._latest
        move = self._look()
        name = type(optimizer).__name__
        if not self._copies.is_first_step(optimizer):
            self._blame_holder(self._copies.find_source(before, self._latest))
        elif self._copies.trains_copy(optimizer, before, self._latest):
            self._blame(f"the optimizer {name} trains its own copy of the weights")
        if move is None:
            return

        suspect = f"the optimizer {name} moved the model back to its own copy of the weights"
        self._add_step(move, suspect if self._copies.has_copy(optimizer) else "")
        self._is_stepped_directly = True

    @property
    def _is_over(self) -> bool:
        return bool(self._culprit) or len(self._lengths) >= _MAX_MOVES or self._looks >= _MAX_LOOKS

    def _look_between_steps(self) -> None:
        before = self._latest
        move = None if self._is_over else self._look()
        if move is None:
            return

        self._blame_holder(self._copies.find_source(before, self._latest))
        self._blame_holder(self._copies.find_averaged(before, self._latest))
        if not self._is_stepped_directly:
            self._add_step(move, "the model was overwritten with a copy of its weights, such as master weights")

    def _add_step(self, move: Sample, suspect: str) -> None:
        """Judge the first step once the second is known. ``suspect`` is empty for a step beyond suspicion."""
        length = weight_moves.length(move)
        self._lengths.append(length)
        if len(self._lengths) == 1:
            self._first_step = (move, suspect) if suspect else None
        elif self._first_step is not None:
            first_move, first_suspect = self._first_step
            self._first_step = None
            if any(weight_moves.is_jump(first_move, gap, length, self._earlier_step_length) for gap in self._gaps):
                self._blame(first_suspect)

    def _blame_holder(self, holder: object | None) -> None:
        if holder is not None:
            self._blame(f"the model took its weights from a copy that {_describe(holder)} holds")

    def _look(self) -> Sample | None:
        """Return the change since the last look; None if there is none, or if it can't be told."""
        self._looks += 1
        samples = take_samples(self._tensors, self._count)
        if samples is None or list(map(len, samples)) != list(map(len, self._latest)):
            return None
        if not all(np.isfinite(each).all() for each in samples):
            return None

        move = np.concatenate(samples) - np.concatenate(self._latest)
        self._latest = samples
        return move if move.any() else None

    def _blame(self, culprit: str) -> None:
        self._culprit = culprit
        self._fail(culprit)


def _describe(holder: object) -> str:
    name = type(holder).__name__
    return f"the optimizer {name}" if isinstance(holder, Optimizer) else f"a {name} in keep"
