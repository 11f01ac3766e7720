"""Starts the scripts of a simulation as forks of a ``fork_server``, so that PyTorch is imported only once."""

import contextlib
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, cast

from appliance.site.order_source import STUDY_VARIABLE
from appliance.system.private_process import CHANNEL_VARIABLE
from appliance.system.study_seed import SEED_VARIABLE
from appliance.trainer.programs import bootstrap, fork_server
from appliance.trainer.programs.environment import link_packages
from appliance.trainer.programs.preloading import find_own_modules, find_preloads
from appliance.trainer.programs.site_customization import SHARED_FILES_VARIABLE

_SITE_VARIABLES = frozenset(
    {"PYTHONPATH", "P2PFL_SITE", "P2PFL_DATA", "FLWR_HOME", STUDY_VARIABLE, CHANNEL_VARIABLE, bootstrap.SETUP_VARIABLE}
)
"""No preloaded import depends on these. Scripts share a server only if all other variables are equal."""
_POLL_INTERVAL_S = 0.025


class _Server:
    """The connection to one ``fork_server``. The caller must ``close`` it.

    Attributes:
        modules: the top-level modules that it has imported; None if it can't fork.
    """

    def __init__(self, preloads: Sequence[str], environment: Mapping[str, str]) -> None:
        self._lock = threading.Lock()
        self._directory = tempfile.TemporaryDirectory(prefix="p2pfl-node.fork.")
        packages = Path(self._directory.name, "lib")
        link_packages(packages)

        self._connection, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_end:
            self._process = subprocess.Popen(  # noqa: S603 - approved code
                [sys.executable, "-P", "-m", fork_server.__name__, str(server_end.fileno()), *preloads],
                env={**environment, "PYTHONPATH": str(packages)},
                cwd=self._directory.name,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[server_end.fileno()],
            )

        # What an import prints, such as a warning or an error, belongs in each site's output. A new process gives that.
        with selectors.DefaultSelector() as selector:
            selector.register(self._connection, selectors.EVENT_READ)
            selector.register(cast(IO[bytes], self._process.stdout), selectors.EVENT_READ)
            readable = [key.fileobj for key, _ in selector.select()]
        self.modules: list[str] | None = None
        if readable == [self._connection]:
            with contextlib.suppress(ConnectionError):
                self.modules = self._receive()
        if self.modules is None:
            self._process.kill()

    def ask(self, request: fork_server.ForkRequest | int, descriptors: Sequence[int] = ()) -> Any:
        """Return the reply. Raises OSError."""
        with self._lock:
            socket.send_fds(self._connection, [json.dumps(request).encode()], descriptors)
            return self._receive()

    def _receive(self) -> Any:
        message = self._connection.recv(fork_server.MAX_MESSAGE_BYTES)
        if not message:
            raise ConnectionError("the process that starts the scripts has ended")
        return json.loads(message)

    def close(self) -> None:
        with self._process:
            self._process.kill()
        self._connection.close()
        self._directory.cleanup()


class ForkedProcess:
    """The part of ``subprocess.Popen`` that a ``Program`` uses. The process leads its own group."""

    def __init__(self, server: _Server, pid: int) -> None:
        self._server = server
        self._lock = threading.Lock()
        self._status: int | None = None
        self.pid = pid

    def poll(self) -> int | None:
        with self._lock:
            if self._status is None:
                try:
                    self._status = self._server.ask(self.pid)
                except OSError:  # a program is killed when its parent ends
                    self._status = -signal.SIGKILL
            return self._status

    def wait(self, timeout: float | None) -> int:
        started_at = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - started_at >= timeout:
                raise subprocess.TimeoutExpired("the script", timeout)
            time.sleep(_POLL_INTERVAL_S)
        return status

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:  # only ``poll`` reaps the process, so the ID is still its own
            os.kill(self.pid, signum)


class ForkServers:
    """Has one server for each list of imports and each environment."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._servers: dict[object, _Server] = {}
        self._users = 0

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Keep the servers that ``start`` creates, until the last of these blocks ends."""
        with self._lock:
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                while self._servers and not self._users:
                    _, server = self._servers.popitem()
                    server.close()

    def start(
        self,
        code: Path,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: Path,
        output: int,
        channel: int,
    ) -> ForkedProcess | None:
        """Start an unconfined script of this Python. Return None if it needs a new process. Raises OSError.

        Args:
            arguments: the script's path in ``code``, and its arguments.
            output, channel: the descriptors of a pipe for all output, and of the ``ScriptChannel``.
        """
        # Without the study's seed, new processes draw different random numbers, but forks would draw the same.
        if SEED_VARIABLE not in environment or environment[SHARED_FILES_VARIABLE]:
            return None
        script = code / arguments[0]
        preloads = find_preloads(code, script)
        if not preloads:
            return None

        own = {name: value for name, value in environment.items() if name in _SITE_VARIABLES}
        shared = {name: value for name, value in environment.items() if name not in own}
        key = (preloads, frozenset(shared.items()))
        with self._lock:
            if key not in self._servers:
                self._servers[key] = _Server(preloads, shared)
            server = self._servers[key]
        if server.modules is None or not find_own_modules(code, script).isdisjoint(server.modules):
            return None

        request = fork_server.ForkRequest(
            arguments=list(arguments), directory=str(directory.absolute()), variables=own, channel=channel
        )
        return ForkedProcess(server, server.ask(request, [output, channel]))
