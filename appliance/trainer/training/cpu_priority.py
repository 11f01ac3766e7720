"""Scheduling of compute-bound threads: low priority and long time slices."""

import ctypes
import os
import platform
import struct
import threading

TIME_SLICE_S = 0.02
"""The kernel's default slice of 1 to 3 ms lasts about one mini-batch, so threads that train on the same core evict each
other's weights and optimizer state from the cache. With 20 ms, five nodes on two cores used 10% less CPU time per
epoch; 100 ms gained almost nothing more."""

_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SCHED_ATTR = struct.Struct("=IIQiIQQQ")
"""``struct sched_attr``, sched_setattr(2): size, policy, flags, nice, priority, runtime, deadline, period."""
_KEEP_POLICY = 8
"""SCHED_FLAG_KEEP_POLICY: preserves the policy that the operator chose (``CPUSchedulingPolicy=`` in the unit)."""
_MAX_NICE = 19
_CALLING_THREAD = 0
_NO_FLAGS = 0


def set_background_priority(niceness: int) -> None:
    """Lower the calling thread's priority, and request time slices of ``TIME_SLICE_S``.

    The node's other threads have shorter slices, so they preempt this thread as soon as they wake up.

    Custom time slices need Linux 6.12. On RHEL 8, which has an older kernel, the service's system call filter denies
    the request, and only the priority changes.

    Args:
        niceness: added to the current niceness. Only a privileged process may decrease it.
    """
    # On Linux, each thread has its own niceness, and is addressed by its thread id.
    thread_id = threading.get_native_id()
    nice = os.getpriority(os.PRIO_PROCESS, thread_id) + niceness
    os.setpriority(os.PRIO_PROCESS, thread_id, nice)
    _set_time_slice(min(nice, _MAX_NICE))


def _set_time_slice(nice: int) -> None:
    """Request long time slices through sched_setattr(2), which ``os`` does not wrap. Errors are ignored."""
    syscall_number = _SCHED_SETATTR.get(platform.machine())
    if syscall_number is None:
        return

    runtime_ns = round(TIME_SLICE_S * 1e9)
    attributes = _SCHED_ATTR.pack(
        _SCHED_ATTR.size,
        0,  # policy
        _KEEP_POLICY,
        nice,
        0,  # priority
        runtime_ns,
        0,  # deadline
        0,  # period
    )
    libc = ctypes.CDLL(None)
    libc.syscall(syscall_number, _CALLING_THREAD, attributes, _NO_FLAGS)
