"""Runs temporary clusters of local node processes for experiments, and reports their progress."""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import msgspec
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from appliance.common.errors import OperatorError
from appliance.demo.cluster import LocalCluster, find_free_base_port
from appliance.demo.cluster_checks import fetch_statuses, wait_until
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, Delivery, Rounds, Training
from appliance.trainer.datasets import builtin

BAR_WIDTH = 20


class ProgressReporter:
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

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def log(self, text: str) -> None:
        """Print an event with the elapsed time."""
        elapsed_s = time.monotonic() - self._started
        line = f"{elapsed_s:6.1f} s  {text}"
        self._console.print(line, highlight=False, markup=False, soft_wrap=True)

    def step(self, description: str, done: int, total: int) -> None:
        """Update the progress bar."""
        self._progress.update(self._task, description=description, completed=done, total=total)


NODES = 5
LOG_LINES_ON_FAILURE = 8


class ExperimentRunner:
    """Creates and runs clusters in a temporary directory.

    Attributes:
        data: the source and path of the images.
        reporter: the progress output.

    Raises OperatorError if the data is missing.
    """

    def __init__(self, data: Data, reporter: ProgressReporter, directory: Path) -> None:
        builtin.require(data)
        self.data = data
        self.reporter = reporter
        self.directory = directory
        self._cluster_count = 0

    @classmethod
    @contextlib.contextmanager
    def temporary(cls, data: Data, reporter: ProgressReporter) -> Iterator["ExperimentRunner"]:
        """Yield a runner whose temporary directory is removed on exit."""
        with tempfile.TemporaryDirectory(prefix="p2pfl-experiment-", ignore_cleanup_errors=True) as directory:
            yield cls(data, reporter, Path(directory))

    @property
    def is_mnist(self) -> bool:
        """Whether the dataset is MNIST, as in Behera et al."""
        return self.data.source == "mnist"

    def continuous_training_plan(self, digits_epochs: int = 30) -> ClusterPlan:
        """Return a plan for five nodes that train in back-to-back rounds, with default consensus settings.

        The digits dataset is small. Many epochs make a round long enough that a kill often lands in the middle of it.
        """
        if self.is_mnist:
            training = Training()
        else:
            training = Training(epochs=digits_epochs, batch_size=32)

        return ClusterPlan(
            nodes=NODES,
            data=self.data,
            rounds=Rounds(interval_s=0.0, deadline_s=60.0, grace_s=0.0),
            training=training,
            delivery=Delivery(window_s=0.0),
        )

    def new_cluster(self, plan: ClusterPlan) -> list[Path]:
        """Create a cluster on free ports, and return its nodes' configuration files."""
        self._cluster_count += 1
        plan = msgspec.structs.replace(plan, base_port=find_free_base_port(plan.nodes), name="experiment")
        return create_cluster(self.directory / f"cluster{self._cluster_count}", plan)

    @contextlib.contextmanager
    def running(self, files: list[Path]) -> Iterator[LocalCluster]:
        """Start the nodes and yield once all respond. If the experiment fails, print the tail of each node's log.

        Raises:
            OperatorError: a node failed to start. The message includes its last log line.
        """
        with LocalCluster.running(files) as cluster:
            wait_until(lambda: _all_nodes_respond(cluster), "all nodes to respond")
            try:
                yield cluster
            except OperatorError:
                for node in cluster.nodes:
                    if lines := node.tail_log(LOG_LINES_ON_FAILURE):
                        self.reporter.log(f"last log lines of {node.name}:\n{lines}")
                raise


def _all_nodes_respond(cluster: LocalCluster) -> bool:
    for node in cluster.nodes:
        if not node.is_running:
            reason = node.tail_log(count=1).removeprefix("Error: ")
            raise OperatorError(f"{node.name} failed to start: {reason}")
    return len(fetch_statuses(cluster.nodes)) == len(cluster.nodes)
