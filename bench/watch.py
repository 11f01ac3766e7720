"""Helpers for benchmarks with real nodes: run five nodes that train continuously, and find their leader."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console

from appliance.local.cluster import LocalCluster, NodeProcess
from appliance.local.cluster_checks import agreed_leader, wait_until
from appliance.local.experiment.runner import ExperimentRunner, ProgressReporter
from appliance.protocol.settings import Data


@contextmanager
def busy_cluster() -> Iterator[LocalCluster]:
    """Run five nodes with back-to-back rounds on the embedded digits and the default consensus settings."""
    reporter = ProgressReporter(Console(file=sys.stderr))
    with ExperimentRunner.temporary(Data(), reporter) as runner:
        files = runner.new_cluster(runner.continuous_training_plan())
        with runner.running(files) as cluster:
            yield cluster


def wait_for_leader(cluster: LocalCluster) -> NodeProcess:
    """Wait until all nodes follow one leader, reach all peers, and have a trained model; return the leader."""
    return wait_until(lambda: agreed_leader(cluster, version=1), "all nodes up, with a leader and a model")
