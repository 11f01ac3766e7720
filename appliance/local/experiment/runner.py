"""Runs temporary clusters of local node processes for experiments, and reports their progress."""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, Delivery, Rounds, Training
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.local.cluster import LocalCluster, free_base_port
from appliance.local.cluster_checks import statuses, until
from appliance.trainer import datasets

BAR_WIDTH = 20


class Reporter:
    """Context manager that prints events and progress. Uses colours and a progress bar only on a terminal."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._started = time.monotonic()
        self._progress = Progress(
            SpinnerColumn(),
            TextColumn("{task.description}", markup=False),
            BarColumn(BAR_WIDTH),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            console=console,
            transient=True,
            disable=not console.is_terminal,
        )
        self._task = self._progress.add_task("starting", total=None)

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._progress.stop()

    def say(self, text: str) -> None:
        """Print an event with the elapsed time."""
        line = f"{time.monotonic() - self._started:6.1f} s  {text}"
        self._console.print(line, highlight=False, markup=False, soft_wrap=True)

    def step(self, what: str, done: int, total: int) -> None:
        """Update the progress bar."""
        self._progress.update(self._task, description=what, completed=done, total=total)


NODES = 5
LOG_LINES_ON_FAILURE = 8
START_WITHIN_S = 120.0


class ExperimentRunner:
    """Creates and runs clusters in a temporary directory.

    Attributes:
        data: the source and path of the images.
        reporter: the progress output.

    Raises OperatorError if the data is missing.
    """

    def __init__(self, data: Data, reporter: Reporter, folder: Path) -> None:
        datasets.require(data)
        self.data = data
        self.reporter = reporter
        self.folder = folder
        self._made = 0

    @classmethod
    @contextlib.contextmanager
    def opened(cls, data: Data, reporter: Reporter) -> Iterator["ExperimentRunner"]:
        """Yield a runner whose temporary directory is removed on exit."""
        with tempfile.TemporaryDirectory(prefix="p2pfl-experiment-", ignore_cleanup_errors=True) as folder:
            yield cls(data, reporter, Path(folder))

    @property
    def is_mnist(self) -> bool:
        """Whether the data is MNIST, as in the paper."""
        return self.data.source == "mnist"

    def shards(self, *, first: int, of: int, seed: int) -> Data:
        """Return data settings that assign shard ``first`` + i to node i."""
        return msgspec.structs.replace(self.data, shard=first, shards=of, seed=seed)

    def flat_out(self, digits_epochs: int = 30) -> ClusterPlan:
        """Return a plan for five nodes that train in back-to-back rounds, with default consensus settings.

        The digits dataset is small. Many epochs make a round long enough that a kill often lands in the middle of it.
        """
        return ClusterPlan(
            nodes=NODES,
            data=self.data,
            rounds=Rounds(interval_s=0.0, deadline_s=60.0),
            training=Training() if self.is_mnist else Training(epochs=digits_epochs, batch_size=32),
            delivery=Delivery(window_s=0.0),
        )

    def new_cluster(self, plan: ClusterPlan) -> list[Path]:
        """Create a cluster on free ports, and return its nodes' configuration files."""
        self._made += 1
        plan = msgspec.structs.replace(plan, base_port=free_base_port(plan.nodes), name="experiment")
        return create_cluster(self.folder / f"cluster{self._made}", plan)

    @contextlib.contextmanager
    def running(self, files: list[Path]) -> Iterator[LocalCluster]:
        """Start the nodes and yield once all respond. If the experiment fails, print the tail of each node's log.

        Raises:
            OperatorError: a node failed to start. The message includes its last log line.
        """
        with LocalCluster.running(files) as cluster:
            until(lambda: _all_answer(cluster), "all nodes to respond", START_WITHIN_S)
            try:
                yield cluster
            except OperatorError:
                for node in cluster.nodes:
                    if lines := node.last_lines(LOG_LINES_ON_FAILURE):
                        self.reporter.say(f"last log lines of {node.name}:\n{lines}")
                raise


def _all_answer(cluster: LocalCluster) -> bool:
    for node in cluster.nodes:
        if not node.is_running:
            raise OperatorError(f"{node.name} failed to start: {node.last_lines(1).removeprefix('Error: ')}")
    return len(statuses(cluster.nodes)) == len(cluster.nodes)
