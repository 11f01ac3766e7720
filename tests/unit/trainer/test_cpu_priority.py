"""Background threads lower their CPU priority, and keep the scheduling policy that the operator chose."""

import os
import platform
import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

from appliance.trainer.training import cpu_priority
from appliance.trainer.training.cpu_priority import TIME_SLICE_S, set_background_priority

T = TypeVar("T")


def _in_background(probe: Callable[[], T], niceness: int = 5) -> T:
    """Return the result of calling ``probe`` in a thread with background priority."""
    results: list[T] = []

    def work() -> None:
        if niceness:
            set_background_priority(niceness)
        results.append(probe())

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    return results[0]


@pytest.mark.parametrize("slices_allowed", [True, False])
def test_niceness_is_relative_to_process_niceness(*, slices_allowed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """An absolute value could be below that of a process under ``nice -n 10``, which only root may set.

    It must also work if a seccomp filter rejects the request for a longer time slice.
    """
    if not slices_allowed:
        no_such_call = dict.fromkeys(cpu_priority._SCHED_SETATTR, 100_000)
        monkeypatch.setattr(cpu_priority, "_SCHED_SETATTR", no_such_call)
    process_niceness = os.getpriority(os.PRIO_PROCESS, 0)
    observed = _in_background(lambda: os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))
    assert observed == min(process_niceness + 5, 19)
    assert os.getpriority(os.PRIO_PROCESS, 0) == process_niceness


def _slice_s() -> float | None:
    """Return the calling thread's time slice, or None if the kernel does not expose it."""
    path = Path(f"/proc/self/task/{threading.get_native_id()}/sched")
    match = re.search(r"^se\.slice *: *(\d+)$", path.read_text() if path.exists() else "", re.MULTILINE)
    return None if match is None else int(match[1]) / 1e9


@pytest.mark.may_skip
@pytest.mark.skipif(
    tuple(map(int, platform.release().split(".")[:2])) < (6, 12) or _slice_s() is None,
    reason="this kernel has no per-thread time slices, or does not expose them",
)
def test_only_background_thread_gets_long_time_slice() -> None:
    assert _in_background(_slice_s) == TIME_SLICE_S
    other = _in_background(_slice_s, niceness=0)
    assert other is not None
    assert other < TIME_SLICE_S


def test_background_thread_keeps_scheduling_policy() -> None:
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    try:
        observed = _in_background(lambda: os.sched_getscheduler(0))  # a thread inherits its creator's policy
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    assert observed == os.SCHED_BATCH
