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
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry, Status

FIRST_PORT, LAST_PORT, STEP = 17_000, 32_000, 100
PORTS_PER_NODE = 10


def free_base_port(nodes: int, host: str = "127.0.0.1") -> int:
    """Return a base port for which the ports of all nodes are free.

    The choice is random to avoid collisions: until the nodes bind them, the ports look free to other processes too.

    Raises:
        OperatorError: no free port range was found.
    """
    bases = list(range(FIRST_PORT, LAST_PORT, STEP * (1 + nodes * PORTS_PER_NODE // STEP)))
    random.SystemRandom().shuffle(bases)
    for base in bases:
        ports = [base + PORTS_PER_NODE * node + offset for node in range(nodes) for offset in range(3)]
        if all(_is_free(host, port) for port in ports):
            return base
    raise OperatorError(f"no free ports for {nodes} nodes between {FIRST_PORT} and {LAST_PORT} on {host}")


def _is_free(host: str, port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with contextlib.closing(socket.socket(socket.AF_INET, kind)) as probe:
            try:
                probe.bind((host, port))
            except OSError:
                return False
    return True


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """On SIGINT, SIGTERM or SIGHUP, unwind the block so that its nodes stop, print one line, and exit with 130."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = {number: signal.signal(number, interrupt) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    except KeyboardInterrupt:
        sys.stderr.write("p2pfl-node: interrupted; all nodes were stopped\n")
        raise SystemExit(128 + signal.SIGINT) from None
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


END_WITHIN_S = 10.0


@dataclass(slots=True)
class NodeProcess:
    """A local node process, which may or may not be running. It logs to ``node.log`` next to its configuration."""

    file: Path
    config: Config
    process: subprocess.Popen[bytes] | None = None

    @classmethod
    def of(cls, file: Path) -> Self:
        """Load a node's configuration without starting the node."""
        return cls(file, load(file))

    @property
    def name(self) -> NodeName:
        """The node's name."""
        return self.config.node

    @property
    def log(self) -> Path:
        """The path of the node's log."""
        return self.file.with_name("node.log")

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self.process is not None and self.process.poll() is None

    def start(self, *, in_terminal: bool = False) -> None:
        """Start the process in its own session, so that Ctrl-C in the terminal does not reach it.

        Args:
            in_terminal: log to this process's stderr instead of the node's log file.
        """
        command = program("run", "--no-trainer", "--config", self.file)
        with _held_signals():
            self.process = _started(command, None if in_terminal else self.log)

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

    def last_lines(self, count: int) -> str:
        """Return the last ``count`` lines of the node's log."""
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-count:])


def program(*arguments: object) -> list[str]:
    """Return the command line that runs p2pfl-node with these arguments in a subprocess."""
    # Both flags prevent imports from the current directory.
    isolation = "-I" if sys.flags.isolated else "-P"
    return [sys.executable, isolation, "-m", "appliance.cli.main", *map(str, arguments)]


def _started(command: Sequence[str], log: Path | None) -> subprocess.Popen[bytes]:
    with contextlib.nullcontext() if log is None else log.open("ab") as file:
        return subprocess.Popen(  # noqa: S603 - our own program
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )


def _end(trainer: subprocess.Popen[bytes]) -> None:
    """Stop a trainer with SIGTERM first, so that it stops its task processes. They would briefly outlive a SIGKILL."""
    trainer.terminate()
    try:
        trainer.wait(END_WITHIN_S)
    except subprocess.TimeoutExpired:
        trainer.kill()
        trainer.wait()


@contextlib.contextmanager
def _held_signals() -> Iterator[None]:
    """Defer SIGINT and SIGTERM while spawning a process, so that an interrupt can't leave it untracked."""
    came: list[int] = []
    before = {
        number: signal.signal(number, lambda number, _: came.append(number))
        for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        for held in came:
            signal.raise_signal(held)


@dataclass(slots=True)
class LocalCluster:
    """A cluster of local node processes. Use the ``running`` context manager to start and stop it.

    All nodes share one trainer, which imports PyTorch once and forks a process per node.
    """

    nodes: list[NodeProcess] = field(default_factory=list)
    trainer: subprocess.Popen[bytes] | None = None

    @classmethod
    @contextlib.contextmanager
    def running(cls, files: Sequence[Path], *, in_terminal: bool = False) -> Iterator[Self]:
        """Start a node for each configuration file. On exit from the context, kill any that are still running."""
        cluster = cls([NodeProcess.of(file) for file in files])
        try:
            for node in cluster.nodes:
                node.start(in_terminal=in_terminal)
            named = [part for file in files for part in ("--config", file)]
            log = None if in_terminal else files[0].parent.with_name("trainer.log")
            with _held_signals():
                cluster.trainer = _started(program("trainer", *named, "--parent", os.getpid()), log)
            yield cluster
        finally:
            for node in cluster.nodes:
                node.kill()
            if cluster.trainer is not None:
                _end(cluster.trainer)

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
        end = time.monotonic() + END_WITHIN_S
        codes: dict[NodeName, int | None] = {}
        for node in self.nodes:
            if node.process is not None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    node.process.wait(max(0.0, end - time.monotonic()))
                codes[node.name] = node.process.returncode
        if self.trainer is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.trainer.wait(max(0.0, end - time.monotonic()))
        return codes
