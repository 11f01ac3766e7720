"""Test clusters of real node processes on loopback."""

import contextlib
import hashlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import BinaryIO, cast

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, StudyName
from appliance.config import template
from appliance.config.config import load
from appliance.demo import cluster as local
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Consensus, Delivery, Envelopes, ExchangeName, Privacy, Rounds
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import Status
from tests.end_to_end.process.forked_command import ForkedCommand
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports

UP_WITHIN_S = 60.0
COMMIT_WITHIN_S = 60.0
EXIT_WITHIN_S = 10.0
"""After SIGTERM."""
PORTS_PER_NODE = 10
TIMESTAMP_LENGTH = len("2026-01-01 00:00:00,000")

QUICK_ROUNDS = Rounds(interval_s=0.2, deadline_s=20.0)
RELAXED_TIMEOUTS = Consensus(heartbeat_interval_s=0.1, election_timeout_s=1.0)
"""Timeouts long enough to avoid spurious elections on a loaded two-core machine."""
QUICK_DELIVERY = Delivery(window_s=0.1)
SMALL_KEYS = Envelopes(rsa_bits=2048, pool=4)


def cli(*arguments: str | Path) -> list[str]:
    """Return the command line of ``p2pfl-node`` with these arguments."""
    return [sys.executable, "-m", "appliance.cli.main", *map(str, arguments)]


class NodeProcess(local.NodeProcess):
    """A node process that a test can signal, reconfigure, and run from another module."""

    def __init__(self, file: Path) -> None:
        super().__init__(file, load(file))
        self.folder = file.parent
        self.module = "appliance.cli.main"
        self.has_trainer = True
        """Whether the node starts its own trainer."""
        self.environment: Mapping[str, str] = {}
        """Extra environment variables for this node's process."""
        self._is_paused = False
        self._logger: threading.Thread | None = None

    @property
    def api(self) -> NodeApi:
        return NodeApi(self.config.state)

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def reconfigure(self, **sections: object) -> None:
        """Rewrite the configuration file with these sections replaced."""
        self.config = msgspec.structs.replace(self.config, **sections)
        self.config_path.write_text(template.render(self.config))
        assert load(self.config_path) == self.config

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    def start(self, environment: Mapping[str, str] | None = None) -> None:
        """Start ``p2pfl-node run``, appending its output to the node's log."""
        assert not self.is_running
        self._is_paused = False
        self._join_logger()
        options = () if self.has_trainer else ("--no-trainer",)
        self.process = ForkedCommand(
            [sys.executable, "-m", self.module, "run", *options, "--config", str(self.config_path)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, **self.environment, **(environment or {})},
        )
        # Log through a pipe, so that a file size limit on the node does not apply to its log.
        self._logger = threading.Thread(target=self._copy_log, args=(cast(BinaryIO, self.process.stdout),), daemon=True)
        self._logger.start()

    def _copy_log(self, pipe: BinaryIO) -> None:
        with pipe, self.log_path.open("ab", buffering=0) as log:
            while part := os.read(pipe.fileno(), 65536):
                log.write(part)

    def _join_logger(self) -> None:
        """Wait until all output of an exited process is in the log."""
        if self._logger is not None:
            self._logger.join(10)

    def signal(self, number: signal.Signals) -> None:
        if self.is_running:
            os.kill(self.pid, number)
            self._is_paused = number == signal.SIGSTOP or (self._is_paused and number != signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        super().kill()
        self._join_logger()

    def wait_exit(self, within_s: float = EXIT_WITHIN_S) -> int:
        """Wait for the process to exit, and return its exit status."""
        assert self.process is not None
        status = self.process.wait(within_s)
        self._join_logger()
        return status

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        self.signal(signal.SIGTERM)
        return self.wait_exit()

    # --- queries -----------------------------------------------------------------------------------------------------

    def status(self) -> Status | None:
        """Return the status, or None if the node does not respond."""
        return None if self._is_paused else super().status()

    def lineage(self, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's lineage (default: the most recently trained), or [] if the node does not respond."""
        if self._is_paused:
            return []
        with contextlib.suppress(OperatorError):
            return self.api.lineage(study)
        return []

    def log(self) -> str:
        """Return the node's log, across restarts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""


def digest(content: bytes) -> str:
    """Return a model's digest, computed independently of the product."""
    return "sha256:" + hashlib.sha256(content).hexdigest()


class Cluster:
    """The nodes of one cluster. They share one trainer, to import PyTorch only once. The caller must close it."""

    def __init__(self, folder: Path, plan: ClusterPlan) -> None:
        self.folder = folder
        files = create_cluster(folder, plan)
        self.nodes = {node.name: node for node in map(NodeProcess, files)}
        self.trainer_command = cli("trainer")
        self._trainer: subprocess.Popen[bytes] | None = None
        self._seen: dict[int, list[str]] = {}
        self._longest: list[str] = []

    def __getitem__(self, name: NodeName) -> NodeProcess:
        return self.nodes[name]

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.nodes.values() if node.is_running]

    def start(self, *names: NodeName) -> None:
        """Start these nodes (default: all), and wait until each responds."""
        nodes = [self.nodes[name] for name in names] or list(self.nodes.values())
        self._start_trainer()
        for node in nodes:
            node.has_trainer = False
            node.start()
        for node in nodes:
            until(lambda node=node: node.status() or not node.is_running, f"{node.name} responds", within_s=UP_WITHIN_S)  # type: ignore[misc]
            assert node.is_running, f"{node.name} exited: {node.log()}"

    def _start_trainer(self) -> None:
        if self._trainer is None:
            config_options = [part for node in self.nodes.values() for part in ("--config", node.config_path)]
            with self.trainer_log.open("wb") as log:
                command = [*self.trainer_command, *map(str, config_options), "--parent", str(os.getpid())]
                self._trainer = ForkedCommand(command, stdout=log, stderr=log)

    @property
    def trainer_log(self) -> Path:
        return self.folder / "trainer.log"

    def close(self) -> None:
        """Kill all remaining processes."""
        if self._trainer is not None:
            self._trainer.terminate()
            self._trainer.wait()
            self._trainer = None
        for node in self.nodes.values():
            node.signal(signal.SIGCONT)
            node.kill()

    # --- conditions --------------------------------------------------------------------------------------------------

    def leader(self, among: Iterable[NodeProcess] | None = None) -> NodeProcess | None:
        """Return the running leader if all these nodes agree on it and on the term, otherwise None."""
        statuses = [node.status() for node in (self.running if among is None else among)]
        leaders = {status.leader if status else None for status in statuses}
        terms = {status.term if status else None for status in statuses}
        name = leaders.pop() if len(leaders) == 1 and len(terms) == 1 else None
        return self.nodes[name] if name is not None and self.nodes[name].is_running else None

    def wait_leader(
        self, among: Iterable[NodeProcess] | None = None, *, other_than: NodeProcess | None = None
    ) -> NodeProcess:
        """Wait until these nodes agree on a leader that is not ``other_than``."""
        nodes = None if among is None else list(among)

        def new_leader() -> NodeProcess | None:
            leader = self.leader(nodes)
            return leader if leader is not other_than else None

        leader = until(new_leader, "all nodes agree on a leader", within_s=UP_WITHIN_S)
        assert leader is not None
        return leader

    def wait_version(self, version: int, among: Iterable[NodeProcess] | None = None) -> None:
        """Wait until each of these nodes has this model version, checking the lineages on every poll."""
        nodes = self.running if among is None else list(among)

        def reached() -> bool:
            self.check_lineages()
            return all(len(node.lineage()) > version for node in nodes)

        until(reached, f"version {version} on {[node.name for node in nodes]}", within_s=COMMIT_WITHIN_S)

    def wait_initial_model(self, within_s: float) -> None:
        """Wait until each node knows the initial model."""
        until(lambda: all(node.lineage() for node in self.nodes.values()), "the initial model", within_s=within_s)

    def latest_version(self, among: Iterable[NodeProcess] | None = None) -> int:
        """Return the highest version that any of these nodes, or any running one, knows."""
        nodes = self.running if among is None else among
        return max((len(node.lineage()) for node in nodes), default=0) - 1

    def check_lineages(self) -> None:
        """Check invariant 2: no process's lineage shrinks, and of any two lineages one is a prefix of the other."""
        for node in self.running:
            lineage = [model.digest for model in node.lineage()]
            if not lineage:  # no response: the node is starting or paused
                continue
            assert lineage[: len(self._longest)] == self._longest[: len(lineage)], f"{node.name}'s lineage forks"
            before = self._seen.get(node.pid, [])
            assert lineage[: len(before)] == before, f"{node.name}'s lineage went back"
            self._seen[node.pid] = lineage
            if len(lineage) > len(self._longest):
                self._longest = lineage

    def check_rounds(self, lineage: list[LineageEntry]) -> None:
        """Check that each round occurs once and is based on the previous model."""
        assert [model.version for model in lineage] == list(range(len(lineage)))
        assert [model.round for model in lineage] == list(range(len(lineage)))
        assert [model.base for model in lineage] == [None, *(model.digest for model in lineage[:-1])]

    def logs(self, characters: int = 4000) -> Iterable[tuple[str, str]]:
        """Yield the tail of each log."""
        for node in self.nodes.values():
            state = "running" if node.is_running else f"exited: {node.process.poll()}" if node.process else "not run"
            yield f"{node.name} ({state})", node.log()[-characters:]
        if self._trainer is not None:
            yield "trainer", self.trainer_log.read_text(errors="replace")[-characters:]


def plan(
    nodes: int,
    *,
    rounds: Rounds = QUICK_ROUNDS,
    consensus: Consensus = RELAXED_TIMEOUTS,
    exchange: ExchangeName = "sealed",
) -> ClusterPlan:
    """Return the plan of a small, fast cluster on free ports. Unlike ``init``, it defaults to the sealed exchange."""
    return ClusterPlan(
        nodes=nodes,
        base_port=free_ports(PORTS_PER_NODE * (nodes + 1)),
        rounds=rounds,
        consensus=consensus,
        envelopes=SMALL_KEYS,
        delivery=QUICK_DELIVERY if exchange == "sealed" else Delivery(),
        privacy=Privacy(exchange, trusted_sites=True),
    )
