"""Runs ``p2pfl-node`` as a fork of a process that has done its imports, which take most of a short command's time.

The command is still a child of the test, with its own process ID, signals, streams, directory and environment.
A test of the start-up itself uses ``subprocess`` instead.
"""

import atexit
import ctypes
import functools
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

ROOT = Path(__file__).parents[3]
PROGRAM = [sys.executable, "-m", "appliance.cli.main"]
"""With the interpreter at import time: a test that replaces ``sys.executable`` gets no fork."""
NODE_MODULES = (
    "appliance.cli.run",
    "appliance.cli.status",
    *(f"appliance.cli.member.{name}" for name in ("changes", "command", "founding")),
    *(f"appliance.cli.model.{name}" for name in ("command", "export", "predict")),
    *(f"appliance.cli.study.{name}" for name in ("approve", "control", "listing", "new", "result", "start")),
    "appliance.node.process",
)
TRAINER_MODULES = (
    "torch",
    "appliance.cli.trainer",
    "appliance.trainer.process.supervisor",
    "appliance.trainer.trainer",
)
TRAINER_COMMANDS = ("trainer", "simulate")
"""The other commands are forked from a process without PyTorch, as a node must be."""
VARIABLES_READ_LATE = ("P2PFL_CONFIG", "PYTEST_CURRENT_TEST")
"""The interpreter or an import may have read any other variable, so a fork can't change it."""
PR_SET_CHILD_SUBREAPER = 36

_fork_lock = threading.Lock()


class ForkedCommand(subprocess.Popen):
    """A ``Popen`` that forks ``PROGRAM``. It takes only the options that a fork can apply.

    It starts a new program for any other command, and for another environment than the test's own.
    """

    def __init__(self, command, *, stdin=subprocess.DEVNULL, stdout=None, stderr=None, cwd=None, env=None, text=None):
        super().__init__(command, stdin=stdin, stdout=stdout, stderr=stderr, cwd=cwd, env=env, text=text)

    def _execute_child(self, *parameters):
        """Replace the one step of ``Popen`` that forks and executes. Python 3.11 to 3.14 pass the same parameters."""
        command, _, _, _, _, directory, environment = parameters[:7]
        pipes = parameters[10:16]
        if environment is None:
            environment = os.environ
        if not _can_fork(command, environment):
            super()._execute_child(*parameters)
            return

        arguments = command[len(PROGRAM) :]
        request = {
            "arguments": arguments,
            "directory": os.path.abspath(directory or "."),
            "environment": {name: str(value) for name, value in environment.items()},
        }
        modules = TRAINER_MODULES if arguments[0] in TRAINER_COMMANDS else NODE_MODULES
        self._fork_child(modules, environment, request, pipes)

    def _fork_child(self, modules, environment, request, pipes):
        stdin, _, _, stdout, _, stderr = pipes
        streams = [number if given == -1 else given for number, given in enumerate([stdin, stdout, stderr])]

        self.pid = _fork(modules, _startup_variables(environment), request, streams)
        self._child_created = True
        self._close_pipe_fds(*pipes)


class ForkedScript(ForkedCommand):
    """Forks a Python script from a process that has imported ``modules``. Those imports don't see ``variables``."""

    def __init__(self, command, modules, variables, **options):
        self._modules = modules
        self._variables = {name: str(value) for name, value in variables.items()}
        super().__init__([str(part) for part in command], **options)

    def _execute_child(self, *parameters):
        (script, *arguments), _, _, _, _, directory = parameters[:6]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        request = {
            "script": script,
            "arguments": arguments,
            "directory": os.path.abspath(directory or "."),
            "environment": environment | self._variables,
        }
        self._fork_child(self._modules, environment, request, parameters[10:16])


def run_forked(command, *, stderr=subprocess.PIPE, cwd=None, env=None) -> subprocess.CompletedProcess:
    """Run a command to its end, and return its exit status and its output as text."""
    with ForkedCommand(command, stdout=subprocess.PIPE, stderr=stderr, cwd=cwd, env=env, text=True) as process:
        try:
            output, errors = process.communicate()
        finally:
            process.kill()  # after the test's timeout
    return subprocess.CompletedProcess(process.args, process.returncode, output, errors)


def _can_fork(command, environment):
    if command[: len(PROGRAM)] != PROGRAM:
        return False
    if "PYTHONSAFEPATH" in environment:
        return False  # the fork server imports from the checkout, which is its working directory
    return _startup_variables(environment) == _startup_variables(os.environ)


def _startup_variables(environment):
    return frozenset((name, value) for name, value in environment.items() if name not in VARIABLES_READ_LATE)


def _fork(modules, variables, request, streams):
    """Return the new process's ID. This process adopts it, and so can wait for it."""
    prctl = ctypes.CDLL(None).prctl
    with _fork_lock:
        connection = _connect(modules, variables)
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(connection, [json.dumps(request).encode()], streams)
            return int(connection.recv(32))
        except BaseException:
            _connect.cache_clear()  # a late answer would be taken for that of the next request
            raise
        finally:
            prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@functools.cache
def _connect(modules, variables):
    """Start a fork server with these imports and this environment. It exits when the returned socket is closed."""
    connection, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with server_end:
        descriptor = server_end.fileno()
        command = [sys.executable, "-m", "tests.end_to_end.process.fork_server", str(descriptor), *modules]
        server = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            cwd=ROOT,
            env=dict(variables),
            pass_fds=[descriptor],
        )

    atexit.register(server.wait)
    atexit.register(connection.close)
    return connection
