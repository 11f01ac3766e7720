"""A cluster of full nodes on virtual time. The invariants are checked whenever a test waits."""

import asyncio
import contextlib
import functools
import itertools
import logging
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import msgspec

from appliance.cluster.consensus.driver import SNAPSHOT_INTERVAL_ENTRIES
from appliance.common.ids import Monotonic, NodeName
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.node.full_disk import run_with_full_disk_retry
from appliance.node.injected_dependencies import Environment
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.node import RunningNode
from appliance.node.wiring import running_node
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.settings import Consensus, Rounds, TaskSettings
from appliance.system.sd_notify import Notifier
from appliance.trainer.loading.task_code import code_digest
from tests.simulated.virtual.disk import Disk, Disks
from tests.simulated.virtual.durability import DurabilityChecker
from tests.simulated.virtual.invariants import Invariants
from tests.simulated.virtual.loop import VirtualLoop, disk_is_hung
from tests.simulated.virtual.modexp import fast_modexp
from tests.simulated.virtual.network import Network, VirtualMesh
from tests.simulated.virtual.node_process import LogLine, VirtualProcess, current_process
from tests.simulated.virtual.observer import Observer
from tests.simulated.virtual.threads import FixedKeyPool, VirtualWorker
from tests.simulated.virtual.trainer import BATCHES, virtual_trainer

_CODE = Path(__file__).parent
TOY = TaskSettings(name="toy:make", code=code_digest("toy:make", _CODE))
WIDE_TOY = TaskSettings(name="toy:make_wide", code=TOY.code)
LARGE_TOY = TaskSettings(name="toy:make_large", code=TOY.code)
BACK_TO_BACK_ROUNDS = Rounds(interval_s=0.0, deadline_s=60.0)
SLOW_HEARTBEATS = Consensus(heartbeat_interval_s=0.6, election_timeout_s=1.8)
"""At the product's default interval, heartbeats take over half of a test's CPU time."""
DEFAULT_PLAN: dict[str, Any] = {"task": TOY, "rounds": BACK_TO_BACK_ROUNDS, "base_port": 20_000, "code": _CODE}
"""Default arguments of ``ClusterPlan``. For the tests in this package, conftest.py adds ``SLOW_HEARTBEATS``."""
MAX_START_DELAY_S = 0.05
EVERY_OTHER_MINUTE = tuple(
    f"{hour}:{minute:02}-{hour}:{minute + 1:02}" for hour in (11, 12) for minute in range(0, 60, 2)
)
"""Training hours. Virtual time starts at noon."""
TICK_S = 0.2
"""The nodes' tick interval: twice the product's, because ticks take much of a simulation's CPU time."""
CHECK_INTERVAL_S = 0.1
"""The interval between invariant checks."""


def quick_training_s(random: Random, _: NodeName) -> float:
    """Draw the default training time."""
    return random.uniform(0.25, 0.75)


class Cluster:
    """Running and stopped nodes, by name. Create it with ``running``.

    Attributes:
        skew: the offset of each node's wall clock from the true time.
        full_disks: the nodes whose disks are full.
        hung_until: for each node whose disk hangs, the time at which it responds again.
        processes: the running nodes.
        batches: the mini-batches per epoch, for nodes that do not use ``BATCHES``.
        state_dirs: the state directory with which each node starts next.
        log: the log lines of all nodes.
        spare: the nodes that have not joined, and start only by name.
        failed_writers: the nodes that have had a full disk, or a crash during a write.
        pending_requests: operator requests submitted in the background.
        bugs: unexpected exceptions and invariant violations. The test fails with the first.
    """

    def __init__(
        self,
        folder: Path,
        *,
        seed: int = 0,
        training_s: Callable[[Random, NodeName], float] = quick_training_s,
        compact_after: int = SNAPSHOT_INTERVAL_ENTRIES,
        **plan: Any,
    ) -> None:
        """Create the nodes' directories.

        Args:
            training_s: draws the duration of a training run.
            compact_after: the number of committed entries between consensus snapshots.
            plan: arguments of ``ClusterPlan``.
        """
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        self.loop, self.random = loop, Random(seed)
        self.network = Network(loop, seed)
        self.folder = folder
        settings = {**DEFAULT_PLAN, **plan}
        self.configs = {
            config.node: config for config in map(load, create_cluster(folder / "c", ClusterPlan(**settings)))
        }
        self.batches: dict[NodeName, int] = {}
        self.compact_after = compact_after
        self.state_dirs = {name: config.state for name, config in self.configs.items()}
        self.skew: dict[NodeName, timedelta] = {}
        self.processes: dict[NodeName, VirtualProcess] = {}
        self.log: list[LogLine] = []
        self.spare: set[NodeName] = set()
        self.failed_writers: set[NodeName] = set()
        self.pending_requests: list[asyncio.Task[None]] = []
        self.bugs: list[BaseException] = []
        self.disks = Disks()
        self.full_disks: set[NodeName] = set()
        self.hung_until: dict[NodeName, float] = {}
        self.observer = Observer(training_s, self.bugs, self.failed_writers)
        self.invariants = Invariants(self)
        self._clock_origin = _next_monday(), loop.time()
        self._copies = 0
        self._keys = itertools.count()

    # --- node lifecycle and configuration -----------------------------------------------------------------------------

    def start(self, *names: NodeName) -> None:
        """Start these nodes, or all that are down."""
        for name in names or [name for name in self.configs if name not in self.processes.keys() | self.spare]:
            assert name not in self.processes
            config = msgspec.structs.replace(self.configs[name], state=self.state_dirs[name])
            process = self.processes[name] = VirtualProcess(
                name,
                config,
                Random(self.random.getrandbits(64)),
                Disk(name, config.state, functools.partial(self.kill, name), self.full_disks, self.hung_until),
            )
            self.disks.disks.append(process.disk)
            process.context.run(current_process.set, process)
            process.context.run(disk_is_hung.set, lambda disk=process.disk: disk.is_hung)
            process.task = self.loop.create_task(self._run_node(process), name=name, context=process.context)

    def kill(self, name: NodeName) -> None:
        """Simulate ``kill -9``: the disk keeps its current content, and all other state is lost."""
        process = self.processes.pop(name)
        assert process.task is not None
        self.state_dirs[name] = state = self.copy(name, process.config.state)
        process.disk.dead = True
        if process.durability is not None:
            try:
                process.durability.check(state)
            except AssertionError as error:
                self.bugs.append(error)
        self.network.disconnect(name)
        self.loop.call_soon(process.task.cancel)

    async def stop(self, name: NodeName) -> None:
        """Simulate SIGTERM, and wait until the node has exited."""
        process = self.processes[name]
        assert process.task is not None
        process.stop.set()
        await asyncio.wait([process.task])
        if self.processes.get(name) is process:  # it may have crashed during shutdown
            process.task.result()
            del self.processes[name]

    def copy(self, name: NodeName, state: Path | None = None) -> Path:
        """Back up a node's state directory, and return the path of the copy."""
        self._copies += 1
        copy = self.folder / f"{name}.{self._copies}"
        if (state or self.state_dirs[name]).exists():
            shutil.copytree(state or self.state_dirs[name], copy)
        return copy

    def allow_file_loss(self) -> None:
        """Allow the loss of models (invariant 3) and updates (invariant 5), for a test that damages files."""
        self.invariants.disks_are_intact = False
        self.observer.finished.clear()

    def configure(self, names: Iterable[NodeName], **sections: Any) -> None:
        """Replace configuration sections of these nodes. Takes effect at the next start or reload."""
        for name in names:
            self.configs[name] = msgspec.structs.replace(self.configs[name], **sections)

    def configure_trainer(self, name: NodeName, **settings: Any) -> None:
        """Change a site's trainer settings. Takes effect at the next start or reload."""
        self.configure([name], trainer=msgspec.structs.replace(self.configs[name].trainer, **settings))

    async def _run_node(self, process: VirtualProcess) -> None:
        async def run() -> None:
            approvals = Approvals(self.folder / "c" / process.name, "ask")
            environment = Environment(
                mesh=functools.partial(VirtualMesh, network=self.network, wall=wall),
                worker=functools.partial(VirtualWorker, random=Random(process.random.getrandbits(64))),
                trainer=functools.partial(
                    virtual_trainer,
                    config=process.config,
                    home=self.folder / "c" / process.name,
                    batches=self.batches.get(process.name, BATCHES),
                ),
                keys=functools.partial(FixedKeyPool, taken=self._keys),
                probe_disk=lambda _: None,
                clock=lambda: Monotonic(self.loop.time()),
                wall=wall,
                has_approval_file=approvals.is_approved_by_operator,
                has_repeat_file=approvals.is_repeat_allowed,
                read_variant_approval=approvals.read_variants,
                random=Random(process.random.getrandbits(64)),
            )
            async with running_node(process.config, environment, lambda: self.configs[process.name]) as node:
                process.node = node
                node._services.consensus._compact_after = self.compact_after  # type: ignore[attr-defined]
                self.observer.watch(process.name, node, process.random)
                self.invariants.watch(process.name, node)
                self.invariants.effects.watch(process, node)
                process.durability = DurabilityChecker(process.name, node)
                try:
                    await node.serve(process.stop, notifier)
                finally:
                    process.node = process.durability = None

        def wall() -> datetime:
            return self.wall_time() + self.skew.get(process.name, timedelta())

        notifier = Notifier()
        # Stagger the starts: simultaneous events on two nodes would run in an undefined order.
        await asyncio.sleep(process.random.uniform(0, MAX_START_DELAY_S))
        try:
            await run_with_full_disk_retry(
                run,
                state=process.config.state,
                set_unavailable=lambda *_: None,
                stop=process.stop,
                notifier=notifier,
            )
        finally:
            if notifier._notifier is not None:  # the library leaves its socket to the garbage collector
                notifier._notifier.socket.close()

    def wall_time(self) -> datetime:
        """Return the true time, which a node without skew has."""
        began, since = self._clock_origin
        return began + timedelta(seconds=self.loop.time() - since)

    def note(self, text: str) -> None:
        """Add a line from the test itself to the log."""
        self.log.append(LogLine(self.loop.time(), "", logging.INFO, text))

    # --- inspection ---------------------------------------------------------------------------------------------------

    def __getitem__(self, name: NodeName) -> RunningNode:
        """Return a node that has finished starting."""
        node = self.processes[name].node
        assert node is not None, f"{name} is not up"
        return node

    @property
    def up(self) -> dict[NodeName, RunningNode]:
        """The running nodes that have finished starting."""
        return {name: process.node for name, process in self.processes.items() if process.node is not None}

    @property
    def leader(self) -> NodeName | None:
        """The active leader with the highest term, if any."""
        leading = [(node._core.term, name) for name, node in self.up.items() if node._core.is_leading]
        return max(leading)[1] if leading else None

    @property
    def majority(self) -> int:
        """The majority of the smallest voter set that any node knows, since the membership can change."""
        sizes = [len(node._services.consensus.status().membership.voters) for node in self.up.values()]
        return min(filter(None, sizes), default=len(self.configs)) // 2 + 1

    def faults(self) -> dict[NodeName, list[str]]:
        """Return the faults in ``status``, for each node that has any."""
        by_node = {name: node.status().faults for name, node in self.up.items()}
        return {name: faults for name, faults in by_node.items() if faults}

    def find_logs(self, text: str, *names: NodeName) -> list[LogLine]:
        """Return the log lines that contain ``text``, from these nodes or from all."""
        return [line for line in self.log if text in line.text and (not names or line.node in names)]

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def until(self, condition: Callable[[], object], within_s: float = 120.0) -> None:
        """Advance virtual time until the condition holds, checking the invariants at each step."""
        end = self.loop.time() + within_s
        while True:
            self.check()
            if condition():
                return
            assert self.loop.time() < end, f"not within {within_s:g} virtual seconds: {self._describe_state()}"
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def wait_for_leader(self) -> NodeName:
        """Wait for a leader, and return its name."""
        await self.until(lambda: self.leader)
        assert self.leader is not None
        return self.leader

    async def run(self, seconds: float) -> None:
        """Advance virtual time."""
        end = self.loop.time() + seconds
        await self.until(lambda: self.loop.time() >= end, within_s=seconds + 1)

    async def wait_for_round(self, round_: int, *names: NodeName, within_s: float = 120.0) -> None:
        """Wait until these nodes, or all running nodes, have applied this round's result."""

        def reached() -> bool:
            wanted = names or tuple(self.processes)
            return all(name in self.up and self.up[name]._core.studies.next_round > round_ for name in wanted)

        await self.until(reached, within_s)

    async def run_rounds(self, rounds: int, *names: NodeName, within_s: float = 120.0) -> None:
        """Wait until these nodes, or all running nodes, have applied ``rounds`` more rounds."""
        await self.wait_for_round(len(self.lineage) - 1 + rounds, *names, within_s=within_s)

    def _describe_state(self) -> str:
        lines = [
            f"{name}: {node.status().summary}, {node.status().waiting}, faults: {node.status().faults}"
            for name, node in sorted(self.up.items())
        ]
        last = [f"{line.at:.2f} {line.node} {line.text}" for line in self.log[-15:]]
        return "\n".join(["", *lines, f"down: {sorted(self.configs.keys() - self.up.keys())}", *last])

    # --- the invariants ----------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise if a node has crashed or an invariant is violated."""
        if self.bugs:
            raise self.bugs[0]
        for name, process in self.processes.items():
            assert process.task is not None
            if process.task.done() and not process.stop.is_set():
                process.task.result()
                raise AssertionError(f"{name} exited unexpectedly")
        self.invariants.check()

    @property
    def lineage(self) -> list[GlobalModel]:
        """The committed results of all studies: one model or final evaluation per round."""
        return self.invariants.lineage

    def has_model(self, name: NodeName, model: GlobalModel | MaskedSum) -> bool:
        """Return whether a model or masked sum is on a node's disk, even if the node is down."""
        process = self.processes.get(name)
        state = self.state_dirs[name] if process is None else process.config.state
        return os.path.exists(f"{state}/models/{model.digest.removeprefix('sha256:')}.safetensors")

    # --- log and exception capture ------------------------------------------------------------------------------------

    def record_log(self, record: logging.LogRecord) -> None:
        """Record a log line, unless its node was killed."""
        process = current_process.get()
        if process is not None and not process.disk.dead:
            self.log.append(LogLine(self.loop.time(), process.name, record.levelno, record.getMessage()))

    def record_exception(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Record an unhandled exception from the event loop."""
        handle, error = context.get("handle"), context.get("exception")
        process = current_process.get() if handle is None else handle._context.get(current_process)
        # An OS error, such as a full disk, is not a bug (``stop_on_bugs``).
        if (process is None or not process.disk.dead) and error is not None and not isinstance(error, OSError):
            self.bugs.append(error)


class _LogHandler(logging.Handler):
    def __init__(self, on_record: Callable[[logging.LogRecord], None]) -> None:
        super().__init__()
        self._on_record = on_record

    def emit(self, record: logging.LogRecord) -> None:
        self._on_record(record)


def _next_monday() -> datetime:
    """Return noon of next Monday, so that training hours behave the same in every replay."""
    today = datetime.now().astimezone().replace(hour=12, minute=0, second=0, microsecond=0)
    return today + timedelta(days=7 - today.weekday())


@contextlib.asynccontextmanager
async def running(folder: Path, *, start: bool = True, **settings: Any) -> AsyncIterator[Cluster]:
    """Create a cluster, start its nodes, and cancel all remaining tasks on exit."""
    cluster = Cluster(folder, **settings)
    handler = _LogHandler(cluster.record_log)
    logger = logging.getLogger("appliance")
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    cluster.loop.set_exception_handler(cluster.record_exception)
    try:
        with cluster.disks.patched(), fast_modexp(), mock.patch("appliance.node.node.TICK_S", TICK_S):
            try:
                if start:
                    cluster.start()
                yield cluster
                cluster.check()
            finally:
                cluster.hung_until.clear()
                tasks = asyncio.all_tasks() - {asyncio.current_task()}
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
