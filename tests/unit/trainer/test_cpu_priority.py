"""A thread that computes in the background yields to all others, and keeps what its operator has chosen."""

import os
import platform
import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

from appliance.trainer import cpu_priority
from appliance.trainer.cpu_priority import TIME_SLICE_S, set_background_priority

T = TypeVar("T")


def _in_background(look: Callable[[], T], niceness: int = 5) -> T:
    """Return what a thread sees of itself that computes in the background."""
    found: list[T] = []

    def work() -> None:
        if niceness:
            set_background_priority(niceness)
        found.append(look())

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    return found[0]


@pytest.mark.parametrize("may_have_slices", [True, False])
def test_niceness_is_added_to_the_processes_own(*, may_have_slices: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set to a fixed value it would be lower than that of a process under ``nice -n 10``: only root may do that.

    A filter of system calls may answer the wish for slices with an error.
    """
    if not may_have_slices:
        no_such_call = dict.fromkeys(cpu_priority._SCHED_SETATTR, 100_000)
        monkeypatch.setattr(cpu_priority, "_SCHED_SETATTR", no_such_call)
    mine = os.getpriority(os.PRIO_PROCESS, 0)
    told = _in_background(lambda: os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))
    assert told == min(mine + 5, 19)
    assert os.getpriority(os.PRIO_PROCESS, 0) == mine


def _slice_s() -> float | None:
    """Return the calling thread's slice, as the kernel shows it; None if this kernel does not."""
    shown = Path(f"/proc/self/task/{threading.get_native_id()}/sched")
    found = re.search(r"^se\.slice *: *(\d+)$", shown.read_text() if shown.exists() else "", re.MULTILINE)
    return None if found is None else int(found[1]) / 1e9


@pytest.mark.skipif(
    tuple(map(int, platform.release().split(".")[:2])) < (6, 12) or _slice_s() is None,
    reason="this kernel has no slices of a thread's own, or does not show them",
)
def test_who_computes_in_the_background_has_long_slices_and_the_others_do_not() -> None:
    assert _in_background(_slice_s) == TIME_SLICE_S
    other = _in_background(_slice_s, niceness=0)
    assert other is not None
    assert other < TIME_SLICE_S


def test_who_computes_in_the_background_keeps_the_policy_that_the_operator_chose() -> None:
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    try:
        told = _in_background(lambda: os.sched_getscheduler(0))  # a thread inherits the policy of who starts it
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    assert told == os.SCHED_BATCH
