"""Starts, watches and ends node processes on this machine."""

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

# Free ports on loopback for a whole cluster.


FIRST_PORT, LAST_PORT, STEP = 17_000, 32_000, 100
PORTS_PER_NODE = 10


def free_base_port(nodes: int, host: str = "127.0.0.1") -> int:
    """Return a base port for a cluster such that all ports of all nodes are free.

    It is random: until the nodes have started, the ports look free to another process that searches, too.

    Raises:
        OperatorError: no such ports are free.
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


# Ends the nodes that a command has started if the command is interrupted.


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """On Ctrl-C, SIGTERM or a closed terminal, clean up, say so in one line, and exit with Ctrl-C's exit status."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = {number: signal.signal(number, interrupt) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    except KeyboardInterrupt:
        sys.stderr.write("p2pfl-node: interrupted; all nodes were ended\n")
        raise SystemExit(128 + signal.SIGINT) from None
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


END_WITHIN_S = 10.0


@dataclass(slots=True)
class NodeProcess:
    """One node of a cluster on this machine, running or not. It logs to ``node.log`` beside its configuration."""

    file: Path
    config: Config
    process: subprocess.Popen[bytes] | None = None

    @classmethod
    def of(cls, file: Path) -> Self:
        """Return the node of a configuration file, not started."""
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
        """Tell whether the process runs."""
        return self.process is not None and self.process.poll() is None

    def start(self, *, in_terminal: bool = False) -> None:
        """Start the process, in its own session, so that a Ctrl-C at the terminal does not reach it.

        Args:
            in_terminal: log to this process's standard error, not to the node's file.
        """
        command = program("run", "--no-trainer", "--config", self.file)
        with _held_signals():
            self.process = _started(command, None if in_terminal else self.log)

    def kill(self) -> None:
        """Kill the process with SIGKILL, so that it can't tell other nodes."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def status(self) -> Status | None:
        """Return the node's status; None if it does not answer."""
        if not self.is_running:
            return None
        with contextlib.suppress(OperatorError):
            return NodeApi(self.config.state).status()
        return None

    def lineage(self, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's models from this node's lineage; None: those of the study that trained last.

        Raises OperatorError if the node does not answer.
        """
        return NodeApi(self.config.state).lineage(study)

    def last_lines(self, count: int) -> str:
        """Return the end of the node's log."""
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-count:])


def program(*arguments: object) -> list[str]:
    """Return the command line for another process of this program."""
    # Prevents imports from the current folder.
    isolation = "-I" if sys.flags.isolated else "-P"
    return [sys.executable, isolation, "-m", "appliance.cli.main", *map(str, arguments)]


def _started(command: Sequence[str], log: Path | None) -> subprocess.Popen[bytes]:
    with contextlib.nullcontext() if log is None else log.open("ab") as file:
        return subprocess.Popen(  # noqa: S603 - our own program
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )


def _end(trainer: subprocess.Popen[bytes]) -> None:
    """End a trainer so that it first ends its tasks' processes: after SIGKILL, they would still run for a moment."""
    trainer.terminate()
    try:
        trainer.wait(END_WITHIN_S)
    except subprocess.TimeoutExpired:
        trainer.kill()
        trainer.wait()


@contextlib.contextmanager
def _held_signals() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM while a process is started: otherwise this one might end without knowing about it."""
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
    """All nodes of a cluster on this machine. ``running`` starts them, and ends them all.

    One trainer serves them all: it imports PyTorch once, and forks a process for each node.
    """

    nodes: list[NodeProcess] = field(default_factory=list)
    trainer: subprocess.Popen[bytes] | None = None

    @classmethod
    @contextlib.contextmanager
    def running(cls, files: Sequence[Path], *, in_terminal: bool = False) -> Iterator[Self]:
        """Start a node for each configuration file. Kill those that still run when the context ends in any way."""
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
        """Return the exit codes once every node has ended by itself."""
        return {node.name: node.process.wait() for node in self.nodes if node.process is not None}

    def stop(self) -> dict[NodeName, int | None]:
        """End every node with SIGTERM, and return the exit codes; None for a node that still runs after ten seconds."""
        for node in self.nodes:
            if node.process is not None and node.is_running:
                node.process.send_signal(signal.SIGTERM)
        if self.trainer is not None:
            self.trainer.terminate()  # it saves a checkpoint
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
