"""Runs a cluster as local processes: port allocation, signal handling, and starting and stopping nodes."""

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, StudyName
from appliance.config.config import Config, load
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import Status

FIRST_PORT = 17_000
LAST_PORT = 32_000
PORT_STEP = 100
PORTS_PER_NODE = 10
_USED_PORTS_PER_NODE = 3
_HOST = "127.0.0.1"


def find_free_base_port(nodes: int) -> int:
    """Return a base port such that the ports derived from it for ``nodes`` nodes are all free.

    The choice is random to avoid collisions: until the nodes bind them, the ports look free to other processes too.

    Raises:
        OperatorError: no free port range was found.
    """
    steps_per_cluster = 1 + nodes * PORTS_PER_NODE // PORT_STEP
    bases = list(range(FIRST_PORT, LAST_PORT, PORT_STEP * steps_per_cluster))
    random.SystemRandom().shuffle(bases)

    for base in bases:
        if all(_is_port_free(port) for port in _cluster_ports(base, nodes)):
            return base
    raise OperatorError(f"no free ports for {nodes} nodes between {FIRST_PORT} and {LAST_PORT} on {_HOST}")


def _cluster_ports(base: int, nodes: int) -> Iterator[int]:
    for node in range(nodes):
        first = base + PORTS_PER_NODE * node
        yield from range(first, first + _USED_PORTS_PER_NODE)


def _is_port_free(port: int) -> bool:
    for socket_type in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, socket_type) as probe:
            try:
                probe.bind((_HOST, port))
            except OSError:
                return False
    return True


@contextlib.contextmanager
def exit_on_interrupt() -> Iterator[None]:
    """On SIGINT, SIGTERM or SIGHUP, unwind the block so that its nodes stop, print one line, and exit with 130."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    previous_handlers = {}
    for signum in (signal.SIGTERM, signal.SIGHUP):
        previous_handlers[signum] = signal.signal(signum, interrupt)

    try:
        yield
    except KeyboardInterrupt:
        sys.stderr.write("p2pfl-node: interrupted; all nodes were stopped\n")
        raise SystemExit(128 + signal.SIGINT) from None
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


STOP_TIMEOUT_S = 10.0


@dataclass(slots=True, eq=False)
class NodeProcess:
    """A local node process, which may or may not be running. It logs to ``node.log`` next to its configuration."""

    config_path: Path
    config: Config
    process: subprocess.Popen[bytes] | None = None

    @classmethod
    def from_config(cls, file: Path) -> Self:
        """Load a node's configuration without starting the node."""
        return cls(config_path=file, config=load(file))

    @property
    def name(self) -> NodeName:
        """The node's name."""
        return self.config.node

    @property
    def log_path(self) -> Path:
        """The path of the node's log."""
        return self.config_path.with_name("node.log")

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self.process is not None and self.process.poll() is None

    def start(self, *, in_terminal: bool = False) -> None:
        """Start the process in its own session, so that Ctrl-C in the terminal does not reach it.

        Args:
            in_terminal: log to this process's stderr instead of the node's log file.
        """
        command = cli_command("run", "--no-trainer", "--config", self.config_path)
        log = None if in_terminal else self.log_path
        with _defer_signals():
            self.process = _spawn(command, log)

    def kill(self) -> None:
        """Kill the process with SIGKILL, so that it can't notify its peers."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def status(self) -> Status | None:
        """Return the node's status, or None if it does not respond."""
        if not self.is_running:
            return None
        with contextlib.suppress(OperatorError):
            return NodeApi(self.config.state).status()
        return None

    def lineage(self, study: StudyName | None = None) -> list[LineageEntry]:
        """Return this node's model lineage for a study, by default the most recently trained one.

        Raises OperatorError if the node does not respond.
        """
        return NodeApi(self.config.state).lineage(study)

    def tail_log(self, count: int) -> str:
        """Return the last ``count`` lines of the node's log."""
        lines = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join(lines[-count:])


def cli_command(*arguments: object) -> list[str]:
    """Return the command line that runs p2pfl-node with these arguments in a subprocess."""
    # Either interpreter flag, -I or -P, prevents imports from the current directory.
    isolation = "-I" if sys.flags.isolated else "-P"
    return [sys.executable, isolation, "-m", "appliance.cli.main", *map(str, arguments)]


def _spawn(command: Sequence[str], log: Path | None) -> subprocess.Popen[bytes]:
    """Start a command in a new session. It appends to ``log``, or shares this process's output if that is None."""
    output = contextlib.nullcontext() if log is None else log.open("ab")
    with output as file:
        return subprocess.Popen(  # noqa: S603 - our own program
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )


def _stop_trainer(trainer: subprocess.Popen[bytes]) -> None:
    """Stop a trainer with SIGTERM first, so that it stops its task processes. They would briefly outlive a SIGKILL."""
    trainer.terminate()
    try:
        trainer.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        trainer.kill()
        trainer.wait()


@contextlib.contextmanager
def _defer_signals() -> Iterator[None]:
    """Defer SIGINT and SIGTERM while spawning a process, so that an interrupt can't leave it untracked."""
    pending: list[int] = []

    def defer(signum: int, _frame: object) -> None:
        pending.append(signum)

    previous_handlers = {}
    for signum in (signal.SIGINT, signal.SIGTERM):
        previous_handlers[signum] = signal.signal(signum, defer)

    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
        for pending_signum in pending:
            signal.raise_signal(pending_signum)


@dataclass(slots=True)
class LocalCluster:
    """A cluster of local node processes. Use the ``running`` context manager to start and stop it.

    All nodes share one trainer, which imports PyTorch once and forks a process per node.
    """

    nodes: list[NodeProcess] = field(default_factory=list)
    trainer: subprocess.Popen[bytes] | None = None

    @classmethod
    @contextlib.contextmanager
    def running(cls, files: Sequence[Path], *, in_terminal: bool = False, with_trainer: bool = True) -> Iterator[Self]:
        """Start a node for each configuration file. On exit from the context, kill any that are still running."""
        cluster = cls(nodes=[NodeProcess.from_config(file) for file in files])
        try:
            for node in cluster.nodes:
                node.start(in_terminal=in_terminal)
            if with_trainer:
                cluster._start_trainer(files, in_terminal=in_terminal)
            yield cluster
        finally:
            for node in cluster.nodes:
                node.kill()
            if cluster.trainer is not None:
                _stop_trainer(cluster.trainer)

    def _start_trainer(self, files: Sequence[Path], *, in_terminal: bool) -> None:
        config_args: list[str | Path] = []
        for file in files:
            config_args += ["--config", file]
        command = cli_command("trainer", *config_args, "--parent", os.getpid())

        log = None if in_terminal else files[0].parent.with_name("trainer.log")
        with _defer_signals():
            self.trainer = _spawn(command, log)

    def __getitem__(self, name: NodeName) -> NodeProcess:
        return next(node for node in self.nodes if node.name == name)

    def wait(self) -> dict[NodeName, int | None]:
        """Wait until every node has exited, and return the exit codes."""
        return {node.name: node.process.wait() for node in self.nodes if node.process is not None}

    def stop(self) -> dict[NodeName, int | None]:
        """Send SIGTERM to every node and return the exit codes, with None for a node still running after 10 s."""
        for node in self.nodes:
            if node.process is not None and node.is_running:
                node.process.send_signal(signal.SIGTERM)
        if self.trainer is not None:
            self.trainer.terminate()  # lets it save a checkpoint

        deadline = time.monotonic() + STOP_TIMEOUT_S
        codes: dict[NodeName, int | None] = {}
        for node in self.nodes:
            if node.process is not None:
                _wait_for_exit(node.process, deadline)
                codes[node.name] = node.process.returncode
        if self.trainer is not None:
            _wait_for_exit(self.trainer, deadline)
        return codes


def _wait_for_exit(process: subprocess.Popen[bytes], deadline: float) -> None:
    """Wait until the process has exited, or the monotonic clock has reached ``deadline``."""
    remaining_s = max(0.0, deadline - time.monotonic())
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(remaining_s)
