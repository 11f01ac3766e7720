"""The trainer's parent process: imports PyTorch once and forks a process per task, but never runs task code itself.

It also runs no tensor operations and does not use CUDA, because thread pools and devices that the parent has
initialized are unusable in a forked child.

This process and each task process are subreapers. An orphan therefore stays with its task process until that exits, and
only then comes here to be killed, so the tasks of other nodes keep theirs.
"""

import contextlib
import dataclasses
import gc
import logging
import math
import os
import select
import signal
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.common.problems.faults import TABLE_TOO_LARGE
from appliance.common.timing import Backoff
from appliance.site.client import Site
from appliance.system.sd_notify import Notifier
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR, remove_abandoned
from appliance.trainer.process.export_signs import follow_writes
from appliance.trainer.process.shared_status import SharedStatus
from appliance.trainer.process.table_memory import MAX_ATTEMPTS, TableTooLargeError
from appliance.trainer.process.task_process import REVOCATION_GRACE_S, ProcessSetup, serve
from appliance.trainer.programs.descendants import (
    become_subreaper,
    exit_with_parent,
    find_descendants,
    kill_descendants,
)

HANG_TIMEOUT_S = 300.0
"""Time without a heartbeat after which a busy task process is killed. It is longer than any single step: a mini-batch,
fetching the base model, an evaluation batch, or submitting an update."""
SHUTDOWN_TIMEOUT_S = 15.0
"""Time after SIGTERM within which a task process must exit or send a heartbeat."""
CHECKPOINT_TIMEOUT_S = 120.0
"""Time after SIGTERM for a task process that has sent a heartbeat since. It is writing a checkpoint, which is three
times the size of the model. ``TimeoutStopSec`` of p2pfl-trainer.service must be longer."""
POLL_INTERVAL_S = 2.0
REPORT_TIMEOUT_S = 5.0
"""Timeout for reporting a failure to the node. A hung node must not block this process: systemd's watchdog would kill
it, and the task processes of any other nodes that it serves would stall."""
_TERMINATION_SIGNALS = {signal.SIGTERM, signal.SIGINT}
_SIGNALS = {signal.SIGCHLD, *_TERMINATION_SIGNALS}

_known_children: set[int] = set()
"""The task processes, and what a wrapper script has started before its ``exec``. All other children are orphans."""

log = logging.getLogger(__name__)


class Supervised(Protocol):
    def poll(self, now: Monotonic, *, stopping: bool) -> bool:
        """Start or stop a child process as needed; return whether it is running."""


class Supervisor:
    """Keeps a process running for each task, until SIGTERM or Ctrl-C."""

    def __init__(self, tasks: Sequence[Supervised], wakeups: Sequence[Callable[[], socket.socket | None]] = ()) -> None:
        """Each of ``wakeups`` may return a socket. The tasks are polled as soon as it is readable."""
        self._tasks = tasks
        self._wakeups = wakeups
        self._notifier = Notifier()
        self._stopping = False

    def run(self) -> None:
        """Run until a termination signal arrives and all task processes have exited."""
        # Blocking the signals would not work: one delivered to a library's thread would kill the process.
        self._wakeup_socket, sender = socket.socketpair()
        sender.setblocking(False)
        signal.set_wakeup_fd(sender.fileno())
        for signum in _SIGNALS:
            signal.signal(signum, lambda *_: None)

        become_subreaper()
        _known_children.update(find_descendants())
        gc.freeze()  # otherwise the garbage collector would touch shared pages and trigger copy-on-write
        self._notifier.ready()

        while True:
            now = system_clock()
            running = [task.poll(now, stopping=self._stopping) for task in self._tasks]
            if self._stopping and not any(running):
                break
            self._wait()

        signal.set_wakeup_fd(-1)  # a later signal would find the socket closed, and print a traceback
        sender.close()
        self._wakeup_socket.close()

    def _wait(self) -> None:
        """Wait for a signal, a readable socket or the next poll."""
        wait_s = min(POLL_INTERVAL_S, self._notifier.watchdog_interval_s or POLL_INTERVAL_S)
        sockets = [each for find_socket in self._wakeups if (each := find_socket())]
        readable, _, _ = select.select([self._wakeup_socket, *sockets], [], [], wait_s)
        received = b""
        if self._wakeup_socket in readable:
            received = self._wakeup_socket.recv(4096)  # each byte is the number of a signal

        self._notifier.ping_watchdog()
        if _TERMINATION_SIGNALS.intersection(received):
            self._stopping = True


class SupervisedProcess:
    """The task process of one node. If it fails, the reason is reported to the node and the process is restarted."""

    def __init__(self, setup: ProcessSetup) -> None:
        self._setup = setup
        self._status = SharedStatus.create()
        self._pid: int | None = None
        self._predecessors: set[int] = set()
        """The earlier task processes that still wait for a finished study's script."""
        self._kill_at = 0.0
        self._last_heartbeat_at = 0.0
        self._heartbeats = -1
        self._last_approved_at = 0.0
        self._is_revoked = False
        self._terminated_at: float | None = None
        self._backoff = Backoff(initial_s=1.0, max_s=60.0)
        self._memory_failures = Counter[bytes]()
        """By ``SharedStatus.table``, how many processes in a row have run out of memory."""

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:
        """Start, stop or restart the process as needed; return whether it or a predecessor is running."""
        if self._pid is not None and self._status.has_handed_over:
            self._predecessors.add(self._pid)
            self._pid = None
            self._status = SharedStatus.create()  # the predecessor still writes to its own
            self._backoff.reset()

        self._poll_predecessors(stopping=stopping)
        is_running = self._poll_current(now, stopping=stopping)
        return is_running or bool(self._predecessors)

    def _poll_predecessors(self, *, stopping: bool) -> None:
        for pid in list(self._predecessors):
            exited_pid, _ = os.waitpid(pid, os.WNOHANG)
            if exited_pid:
                self._predecessors.remove(pid)
                clean_up_child(pid)
            elif stopping:
                os.kill(pid, signal.SIGTERM)

    def _poll_current(self, now: Monotonic, *, stopping: bool) -> bool:
        with contextlib.suppress(OperatorError):  # the task process reports it
            datasets = self._setup.read_datasets()  # a later task process inherits what was reloaded
            follow_writes(datasets.values())

        if self._pid is None:
            if not stopping and self._backoff.is_due(now):
                self._start(now)
            return self._pid is not None

        exited_pid, status = os.waitpid(self._pid, os.WNOHANG)
        if exited_pid:
            self._on_exit(exited_pid, status, now, stopping=stopping)
            return self._pid is not None

        is_ending = self._kill_at != math.inf
        if stopping and not is_ending:
            self._record_heartbeats(now)  # only later heartbeats may extend the deadline
            os.kill(self._pid, signal.SIGTERM)
            self._terminated_at = now
            self._kill_at = now + SHUTDOWN_TIMEOUT_S

        self._kill_if_hung(self._pid, now)
        self._kill_if_revoked(self._pid, now)
        return True

    def _on_exit(self, pid: int, status: int, now: Monotonic, *, stopping: bool) -> None:
        """Kill what the process has left running. Unless stopping, start a new process or schedule its start."""
        clean_up_child(pid)
        self._pid = None

        if stopping:
            remove_abandoned(self._setup.directory / SCRATCH_DIR)  # normally the next task process does this
            return
        if os.waitstatus_to_exitcode(status) == -signal.SIGTERM:  # no failure: the next process resumes its work
            self._backoff.record_attempt(now)
            log.info("the task process was terminated; restarting it in %g s", self._backoff.next_at - now)
            return

        self._count_memory_failure(status)
        has_failed = status != 0 or self._status.current_work is not None
        if has_failed and not self._is_revoked:
            self._report_exit(status, now)
        else:
            self._start(now)  # the process has exited to switch studies, or its study has lost its approval

    def _count_memory_failure(self, status: int) -> None:
        table = self._status.table
        if self._status.has_submitted:
            del self._memory_failures[table]

        is_killed_here = self._is_revoked or self._kill_at != math.inf
        lacks_memory = self._status.lacks_memory or (is_killed(status) and not is_killed_here)
        if table and lacks_memory:
            self._memory_failures[table] += 1
            self._status.exit_error = TableTooLargeError(TABLE_TOO_LARGE)

    def _start(self, now: float) -> None:
        self._status.clear()
        self._last_approved_at = now
        self._is_revoked = False
        self._heartbeats = -1
        self._last_heartbeat_at = now
        self._kill_at = math.inf
        self._terminated_at = None

        self._pid = fork_child()
        if not self._pid:
            oversized = frozenset(table for table, count in self._memory_failures.items() if count >= MAX_ATTEMPTS)
            serve(dataclasses.replace(self._setup, oversized_tables=oversized), self._status)

    def _record_heartbeats(self, now: float) -> bool:
        """Return whether the process has sent a heartbeat since the last call."""
        previous = self._heartbeats
        self._heartbeats = self._status.heartbeats
        has_new_heartbeat = self._heartbeats != previous

        # Hang detection applies only during a work order: between rounds, the process sends no heartbeats.
        if has_new_heartbeat or self._status.current_work is None:
            self._last_heartbeat_at = now
        return has_new_heartbeat

    def _kill_if_hung(self, pid: int, now: float) -> None:
        has_new_heartbeat = self._record_heartbeats(now)
        if has_new_heartbeat and self._terminated_at is not None:
            self._kill_at = self._terminated_at + CHECKPOINT_TIMEOUT_S
        if now - self._last_heartbeat_at > HANG_TIMEOUT_S:
            step = "advanced in loading its data" if self._status.is_loading else "finished a mini-batch"
            self._status.exit_error = OperatorError(f"the task hangs: it has not {step} for {HANG_TIMEOUT_S:g} s")
            self._kill_at = now
        if now >= self._kill_at:
            kill_group(pid)

    def _kill_if_revoked(self, pid: int, now: float) -> None:
        """Kill a process whose study has lost its approval. It can't end itself while the task's code holds the GIL."""
        if not self._status.is_revoked(self._setup.approvals):
            self._last_approved_at = now
        elif now - self._last_approved_at > REVOCATION_GRACE_S + POLL_INTERVAL_S:
            log.warning("killing the task process, because its study is no longer approved")
            self._is_revoked = True
            kill_group(pid)

    def _report_exit(self, status: int, now: Monotonic) -> None:
        """Log the reason for the exit, report it to the node, and schedule a restart."""
        reason = self._status.exit_error or OperatorError(describe_exit(status))
        work_number = self._status.current_work
        if work_number is not None:
            self._backoff.reset()  # the node decides when to retry failed work
        self._backoff.record_attempt(now)
        log.warning("the task process exited: %s; restarting it in %g s", reason, self._backoff.next_at - now)
        if self._setup.is_auxiliary and work_number is None:  # the site can still train
            return

        try:
            with Site(self._setup.socket, REPORT_TIMEOUT_S) as site:
                site.fail(reason, work_number)
        except OperatorError as error:
            log.debug("can't report the failure to the node: %s", error)


def fork_child() -> int:
    """Fork a subreaper with its own process group. Return its ID, or 0 in the child, whose signals are blocked."""
    parent = os.getpid()
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # until the child has handlers of its own
    try:
        child = os.fork()
    finally:
        if os.getpid() == parent:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    if child:
        _known_children.add(child)
        return child

    os.setpgid(0, 0)
    exit_with_parent(parent)
    become_subreaper()
    return 0


def clean_up_child(pid: int) -> None:
    """Kill what a child that has exited has left running."""
    kill_group(pid)
    _known_children.discard(pid)
    kill_descendants(exclude=_known_children)


def kill_group(child: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child, signal.SIGKILL)


def is_killed(status: int) -> bool:
    """Return whether a wait status shows SIGKILL, with which the kernel ends a process for lack of memory."""
    return os.waitstatus_to_exitcode(status) == -signal.SIGKILL


def describe_exit(status: int) -> str:
    """Describe the wait status of a process that exited without recording a reason."""
    if not os.WIFSIGNALED(status):
        return f"the task exited its process (exit code {os.waitstatus_to_exitcode(status)})"
    signum = os.WTERMSIG(status)
    if signum == signal.SIGKILL:
        return "the kernel killed the task process: out of memory; give the trainer more (MemoryMax)"
    return f"the task process was killed by {signal.Signals(signum).name}"
