"""Ends all descendants of a process, including those with their own session. It needs only the standard library."""

import contextlib
import ctypes
import os
import signal
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import NoReturn

KILL_ALL_SIGNAL = signal.SIGRTMIN
"""Makes the parent of ``fork_under_subreaper`` kill all of its descendants."""
KILL_TIMEOUT_S = 5.0
"""A process in an uninterruptible system call, as on a hung NFS mount, outlasts SIGKILL until that call returns."""
_KILL_INTERVAL_S = 0.01
_PR_SET_PDEATHSIG = 1  # prctl(2)
_PR_SET_DUMPABLE = 4
_PR_SET_CHILD_SUBREAPER = 36


def become_subreaper() -> None:
    """Adopt orphaned descendants, which init would otherwise get. A forked child does not inherit this."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)


def exit_with_parent(parent: int, signum: int = signal.SIGKILL) -> None:
    """Have the kernel signal this process when its parent exits for any reason."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signum)
    if os.getppid() != parent:  # the parent has already exited
        os._exit(1)


def find_descendants(exclude: Collection[int] = (), root: int | None = None) -> list[int]:
    """Return the IDs of the descendants of ``root`` or else this process, without the subtrees of ``exclude``."""
    if os.readlink("/proc/self") != str(os.getpid()):  # /proc has the IDs of another PID namespace
        return []

    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):  # the process has exited
            # The file reads "PID (COMMAND) STATE PARENT ...", and the command may contain any character.
            stat = Path("/proc", name, "stat").read_bytes()
            _, _, after_command = stat.rpartition(b")")
            parent = int(after_command.split()[1])
            children.setdefault(parent, []).append(int(name))

    descendants = []
    parents = [root or os.getpid()]
    while parents:
        parent = parents.pop()
        for child in children.pop(parent, []):
            if child not in exclude:
                descendants.append(child)
                parents.append(child)
    return descendants


def kill_descendants(exclude: Collection[int] = ()) -> None:
    """Kill and reap what ``find_descendants`` returns. The caller must be a subreaper."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while descendants := find_descendants(exclude):  # one of them may have forked meanwhile
        if time.monotonic() > deadline:
            sys.stderr.write(f"the processes {descendants} of a study's code have not ended after SIGKILL\n")
            return

        for pid in descendants:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)

        time.sleep(_KILL_INTERVAL_S)
        for pid in descendants:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def fork_under_subreaper() -> None:
    """Fork, and return in the child. The process must have only one thread.

    The parent kills all of its descendants when the child or its own parent exits. It then exits as the child did.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    exit_with_parent(os.getppid(), KILL_ALL_SIGNAL)
    become_subreaper()

    parent = os.getpid()
    child = os.fork()
    if child:
        status = _wait_for_child(child)
        kill_descendants()
        exit_with_status(status)

    exit_with_parent(parent)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _wait_for_child(child: int) -> int:
    """Reap orphans until the child exits; return its exit status, which is negative for a signal."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == child:
            return os.waitstatus_to_exitcode(status)
        if pid:  # an orphan
            continue

        signum = signal.sigwait({signal.SIGCHLD, KILL_ALL_SIGNAL})
        if signum == KILL_ALL_SIGNAL:
            return -signal.SIGKILL


def exit_with_status(status: int) -> NoReturn:
    """Exit with this status or, if it is negative, die of that signal."""
    if status < 0:
        signum = -status
        ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0)  # a core dump would replace the child's
        if signum != signal.SIGKILL:
            signal.signal(signum, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signum})
        signal.raise_signal(signum)
    os._exit(status)
