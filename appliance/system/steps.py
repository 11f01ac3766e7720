"""Counts a program's optimizer steps through PyTorch's global hooks, and tells the node.

It needs only the standard library, because a Flower app's interpreter may lack this package's dependencies.
"""

import contextlib
import json
import sys
import threading
from collections.abc import Iterator
from typing import Protocol

from appliance.common.errors import OperatorError


class Requester(Protocol):
    def ask(self, method: str, path: str, body: bytes, /) -> bytes: ...


class _Counters:
    """The optimizer steps of this process, and the forward passes of its evaluations."""

    def __init__(self) -> None:
        self.steps = 0
        self.passes = 0
        self._has_hook = False
        self._lock = threading.Lock()

    def watch_optimizers(self) -> None:
        module = sys.modules.get("torch.optim.optimizer")
        register = getattr(module, "register_optimizer_step_post_hook", None)
        with self._lock:
            if register is not None and not self._has_hook:
                register(self._on_step)
                self._has_hook = True

    def _on_step(self, *_: object) -> None:
        if not _is_compiling():
            self.steps += 1

    def on_forward(self, *_: object) -> None:
        if not _is_compiling():
            self.passes += 1


def _is_compiling() -> bool:
    """Return whether ``torch.compile`` traces the caller. It would compile again for each value of a counter."""
    return bool(sys.modules["torch"].compiler.is_compiling())


def has_compiled() -> bool:
    """Return whether the program uses ``torch.compile``, which would compile again for each new forward hook."""
    backends = getattr(sys.modules.get("torch._dynamo.eval_frame"), "cached_backends", {})
    return any(backend is not None for backend in backends.values())


_counters = _Counters()


def count_advances() -> int:
    """Return a number that grows with each optimizer step, and with each forward pass of an evaluation."""
    _counters.watch_optimizers()
    return _counters.steps + _counters.passes


@contextlib.contextmanager
def counting_forward_passes() -> Iterator[None]:
    """Let an evaluation, which has no steps, advance the work while it calls PyTorch modules."""
    module = sys.modules.get("torch.nn.modules.module")
    if module is None or has_compiled():
        yield
        return

    with module.register_module_forward_pre_hook(_counters.on_forward):
        yield


class StepReporter:
    """Reports the steps since its creation."""

    def __init__(self, work_number: int) -> None:
        _counters.watch_optimizers()
        self._path = f"/v1/work/{work_number}/steps"
        self._first_step = _counters.steps
        self._reported = _counters.steps, _counters.passes
        self._lock = threading.Lock()

    def report(self, node: Requester) -> None:
        """Tell the node if the program has advanced since the last report. Any thread may call it."""
        _counters.watch_optimizers()  # the program may have imported PyTorch meanwhile
        with self._lock:
            steps = _counters.steps
            counts = steps, _counters.passes
            if counts == self._reported:
                return

            self._reported = counts
            body = json.dumps({"steps": steps - self._first_step}).encode()
            with contextlib.suppress(OperatorError):
                node.ask("PUT", self._path, body)
