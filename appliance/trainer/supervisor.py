"""The trainer's parent process: imports PyTorch once and forks a process per task, but never runs task code itself.

It also runs no tensor operations and does not use CUDA, because thread pools and devices that the parent has
initialized are unusable in a forked child.
"""

import contextlib
import ctypes
import gc
import logging
import os
import select
import signal
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.common.study import Study
from appliance.rounds.timing import Backoff
from appliance.site.client import Site
from appliance.systemd.notify import Notifier
from appliance.trainer.approvals import Approvals
from appliance.trainer.session import Session
from appliance.trainer.task_process import SharedStatus, serve

HANGS_AFTER_S = 300.0
"""Longer than any single step: a mini-batch, fetching the base model, an evaluation batch, or submitting an update."""
ENDS_WITHIN_S = 15.0
"""Time allowed for writing a checkpoint after SIGTERM."""
LOOK_EVERY_S = 2.0
TELL_WITHIN_S = 5.0
"""A hung node must not block this process: systemd would kill it, and the tasks of other nodes would stall."""
_PR_SET_PDEATHSIG = 1  # prctl(2)
_ENDING = {signal.SIGTERM, signal.SIGINT}
_SIGNALS = {signal.SIGCHLD, *_ENDING}

log = logging.getLogger(__name__)


class Supervisor:
    """Keeps a process running for each task, until SIGTERM or Ctrl-C."""

    def __init__(self, tasks: Sequence["Supervised"]) -> None:
        self._tasks = tasks
        self._notifier = Notifier()
        self._is_to_end = False

    def run(self) -> None:
        """Run until a termination signal arrives and all task processes have exited."""
        # Blocking the signals would not work: one delivered to a library's thread would kill the process.
        self._signals, sender = socket.socketpair()
        sender.setblocking(False)
        signal.set_wakeup_fd(sender.fileno())
        for number in _SIGNALS:
            signal.signal(number, lambda *_: None)
        gc.freeze()  # otherwise the garbage collector would touch shared pages and trigger copy-on-write
        self._notifier.ready()
        while True:
            now = system_clock()
            running = [task.look(now, is_to_end=self._is_to_end) for task in self._tasks]
            if self._is_to_end and not any(running):
                break
            self._wait()
        signal.set_wakeup_fd(-1)  # a later signal would find the socket closed, and print a traceback
        sender.close()
        self._signals.close()

    def _wait(self) -> None:
        """Wait for a signal or the next poll."""
        wait_s = min(LOOK_EVERY_S, self._notifier.watchdog_interval_s or LOOK_EVERY_S)
        came = self._signals.recv(4096) if select.select([self._signals], [], [], wait_s)[0] else b""
        self._notifier.alive()
        if not _ENDING.isdisjoint(came):
            self._is_to_end = True


class Supervised:
    """The task process of one node. If it fails, the reason is reported to the node and the process is restarted."""

    def __init__(self, approvals: Approvals, make: Callable[[Study], Session], socket: Path, folder: Path) -> None:
        """
        Args:
            approvals: the site's approvals; unapproved studies are rejected.
            create_session: loads a study's data and creates its session; called in the task process.
            socket: the node's site API socket.
            directory: the trainer's state directory.
        """
        self._approvals = approvals
        self._make = make
        self._socket = socket
        self._folder = folder
        self._slate = SharedStatus()
        self._process: int | None = None
        self._kill_at = self._moved_at = 0.0
        self._beats = -1
        self._retry = Backoff(first_s=1.0, most_s=60.0)

    def look(self, now: Monotonic, *, is_to_end: bool) -> bool:
        """Start, stop or restart the process as needed; return whether it is running."""
        if self._process is None:
            if not is_to_end and self._retry.due(now):
                self._start(now)
            return self._process is not None
        ended, status = os.waitpid(self._process, os.WNOHANG)
        if ended:
            _kill_group(ended)  # any remaining descendants
            self._process = None
            if is_to_end:
                return False
            if status or self._slate.present is not None:
                self._explain(status, now)
                return False
            self._start(now)  # a clean exit, to switch to another study
            return True
        if is_to_end and self._kill_at == float("inf"):
            os.kill(self._process, signal.SIGTERM)
            self._kill_at = now + ENDS_WITHIN_S
        self._end_what_hangs(self._process, now)
        return True

    def _start(self, now: float) -> None:
        self._slate.clear()
        self._beats, self._moved_at, self._kill_at = -1, now, float("inf")
        parent = os.getpid()
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # until the child has handlers of its own
        child = os.fork()
        if child:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            self._process = child
            return
        os.setpgid(0, 0)
        end_with(parent)
        serve(self._approvals, self._make, self._socket, self._folder, self._slate)

    def _end_what_hangs(self, process: int, now: float) -> None:
        # Hang detection applies only during a work order: between rounds, the process sends no heartbeats.
        if self._slate.beats != self._beats or self._slate.present is None:
            self._beats, self._moved_at = self._slate.beats, now
        if now - self._moved_at > HANGS_AFTER_S:
            self._slate.reason = f"the task hangs: it has not finished a mini-batch for {HANGS_AFTER_S:g} s"
            self._kill_at = now
        if now >= self._kill_at:
            _kill_group(process)

    def _explain(self, status: int, now: Monotonic) -> None:
        """Log the reason for the exit, report it to the node, and schedule a restart."""
        reason, number = self._slate.reason or _why(status), self._slate.present
        if number is not None:
            self._retry.reset()  # the node decides when to retry failed work
        self._retry.schedule(now)
        log.warning("the task process exited: %s; restarting it in %g s", reason, self._retry.at - now)
        try:
            with Site(self._socket, TELL_WITHIN_S) as site:
                site.fail(reason, number)
        except OperatorError as error:
            log.debug("can't report the failure to the node: %s", error)


def end_with(parent: int) -> None:
    """Have the kernel kill this process when its parent exits for any reason."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def _kill_group(child: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child, signal.SIGKILL)


def _why(status: int) -> str:
    """Describe the wait status of a process that exited without recording a reason."""
    if not os.WIFSIGNALED(status):
        return f"the task exited its process (exit code {os.waitstatus_to_exitcode(status)})"
    number = os.WTERMSIG(status)
    if number == signal.SIGKILL:
        return "the kernel killed the task process: out of memory; give the trainer more (MemoryMax)"
    return f"the task process was killed by {signal.Signals(number).name}"
