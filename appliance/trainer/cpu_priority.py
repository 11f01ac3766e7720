"""How the kernel schedules threads that compute for long: after all urgent threads, and in long time slices."""

import ctypes
import os
import platform
import struct
import threading

SLICE_S = 0.02
"""The kernel's default slices of 1 to 3 ms last one mini-batch. If several threads train on one core, each then finds
its weights and moments pushed out of the cache. With 20 ms, five nodes on two cores needed a tenth less processor time
for an epoch, and with 100 ms hardly less than with 20."""

_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SCHED_ATTR = struct.Struct("=IIQiIQQQ")
"""``struct sched_attr``, sched_setattr(2): size, policy, flags, nice, priority, runtime, deadline, period."""
_KEEP_POLICY = 8
"""SCHED_FLAG_KEEP_POLICY: the policy is the operator's choice (``CPUSchedulingPolicy=`` of the unit)."""


def compute_in_background(niceness: int) -> None:
    """Have the calling thread run at a lower priority, and in time slices of ``SLICE_S`` if the kernel can do that.

    Linux can from 6.12 on. RHEL 8 has an older kernel, so the service's system call filter forbids the call. All other
    threads of a node have shorter slices, so each takes the core from this thread as soon as it wakes.

    Args:
        niceness: is added to the process's own niceness. Only a privileged process may lower that.
    """
    # On Linux, each thread has its own niceness, and is addressed by its thread id.
    thread = threading.get_native_id()
    nice = os.getpriority(os.PRIO_PROCESS, thread) + niceness
    os.setpriority(os.PRIO_PROCESS, thread, nice)
    _set_slice(min(nice, 19))


def _set_slice(nice: int) -> None:
    """Ask for long time slices, which Python's ``os`` has no function for. A refusal is ignored."""
    number = _SCHED_SETATTR.get(platform.machine())
    if number is not None:
        wanted = _SCHED_ATTR.pack(_SCHED_ATTR.size, 0, _KEEP_POLICY, nice, 0, round(SLICE_S * 1e9), 0, 0)
        ctypes.CDLL(None).syscall(number, 0, wanted, 0)
