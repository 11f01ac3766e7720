"""The trainer's parent process: imports PyTorch once, and forks a process for each task. It never runs a task's code.

It also runs no tensor operations and doesn't use CUDA: after a fork, threads and devices that the parent has used are
broken in the child.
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
"""Longer than any step of a training takes: a mini-batch, reading the base, judging, handing in."""
ENDS_WITHIN_S = 15.0
"""The time for a checkpoint after SIGTERM."""
LOOK_EVERY_S = 2.0
TELL_WITHIN_S = 5.0
"""A node that hangs must not hold up this process: systemd would end it, and other nodes' tasks would wait."""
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
        """Run until a signal asks for the end, and all tasks' processes have ended."""
        # Not blocked signals: libraries have threads here, and a signal to one of them would end the process.
        self._signals, sender = socket.socketpair()
        sender.setblocking(False)
        signal.set_wakeup_fd(sender.fileno())
        for number in _SIGNALS:
            signal.signal(number, lambda *_: None)
        gc.freeze()  # the garbage collector would write to, and so copy, shared memory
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
        """Wait for a signal, or until it is time to look again."""
        wait_s = min(LOOK_EVERY_S, self._notifier.watchdog_interval_s or LOOK_EVERY_S)
        came = self._signals.recv(4096) if select.select([self._signals], [], [], wait_s)[0] else b""
        self._notifier.alive()
        if not _ENDING.isdisjoint(came):
            self._is_to_end = True


class Supervised:
    """The process that trains for one node. If it ends, the node is told why, and another one is started."""

    def __init__(self, approvals: Approvals, make: Callable[[Study], Session], socket: Path, folder: Path) -> None:
        """
        Args:
            approvals: of the site; a study without one is refused.
            make: reads a study's data and makes its session; is called in the task's process.
            socket: the node's.
            folder: the trainer's own.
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
        """Start, end or replace the process if necessary; return whether one is running."""
        if self._process is None:
            if not is_to_end and self._retry.due(now):
                self._start(now)
            return self._process is not None
        ended, status = os.waitpid(self._process, os.WNOHANG)
        if ended:
            _kill_group(ended)  # its own child processes
            self._process = None
            if is_to_end:
                return False
            if status or self._slate.present is not None:
                self._explain(status, now)
                return False
            self._start(now)  # it ended by itself, because the node has work for another study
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
        # Between two rounds the task waits, and reading its data may take long.
        if self._slate.beats != self._beats or self._slate.present is None:
            self._beats, self._moved_at = self._slate.beats, now
        if now - self._moved_at > HANGS_AFTER_S:
            self._slate.reason = f"the task hangs: for {HANGS_AFTER_S:g} s it has not finished a mini-batch"
            self._kill_at = now
        if now >= self._kill_at:
            _kill_group(process)

    def _explain(self, status: int, now: Monotonic) -> None:
        """Tell the log and the node why the process ended, and schedule the next start."""
        reason, number = self._slate.reason or _why(status), self._slate.present
        if number is not None:
            self._retry.reset()  # the node itself decides when to repeat a failed training
        self._retry.schedule(now)
        log.warning("the task's process ended: %s; it is started again in %g s", reason, self._retry.at - now)
        try:
            with Site(self._socket, TELL_WITHIN_S) as site:
                site.fail(reason, number)
        except OperatorError as error:
            log.debug("the node was not told: %s", error)


def end_with(parent: int) -> None:
    """Have the kernel end this process when its parent ends, however that happens."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def _kill_group(child: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child, signal.SIGKILL)


def _why(status: int) -> str:
    """Describe how a process ended that gave no reason."""
    if not os.WIFSIGNALED(status):
        return f"the task ended its own process (exit code {os.waitstatus_to_exitcode(status)})"
    number = os.WTERMSIG(status)
    if number == signal.SIGKILL:
        return "the kernel ended the task's process: it took too much memory; give the trainer more (MemoryMax)"
    return f"the task's process ended by {signal.Signals(number).name}"
