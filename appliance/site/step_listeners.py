"""Calls listeners around the steps of all of PyTorch's optimizers, if the program has imported PyTorch."""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

StepListener = Callable[[Any], None]
"""It gets the optimizer."""

_OPTIMIZER_MODULE = "torch.optim.optimizer"

_listeners_before: set[StepListener] = set()
_listeners_after: set[StepListener] = set()


@contextlib.contextmanager
def listening_to_steps(listener: StepListener, *, is_before: bool = False) -> Iterator[None]:
    """Call ``listener`` after each step of any optimizer in the block, or before it."""
    if _OPTIMIZER_MODULE in sys.modules:
        _register_hooks()

    listeners = _listeners_before if is_before else _listeners_after
    listeners.add(listener)
    try:
        yield
    finally:
        listeners.discard(listener)


@functools.cache
def _register_hooks() -> None:
    """Register the hooks once, and never remove them.

    The garbage collector may close an abandoned loop during a step, and PyTorch fails if its hooks change then.
    """
    module = sys.modules[_OPTIMIZER_MODULE]
    module.register_optimizer_step_pre_hook(_create_hook(_listeners_before))
    module.register_optimizer_step_post_hook(_create_hook(_listeners_after))


def _create_hook(listeners: set[StepListener]) -> Any:
    def notify(optimizer: Any, *_: object) -> None:
        for listener in listeners.copy():
            listener(optimizer)

    # Traced listeners would make ``torch.compile`` compile the step again whenever their state changes.
    return sys.modules["torch"].compiler.disable(notify)
