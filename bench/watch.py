"""Helpers for benchmarks with real nodes: run five nodes that train continuously, and find their leader."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console

from appliance.common.settings import Data
from appliance.local.cluster import LocalCluster, NodeProcess
from appliance.local.cluster_checks import leader_of_all, until
from appliance.local.experiment.runner import ExperimentRunner, Reporter


@contextmanager
def training_flat_out() -> Iterator[LocalCluster]:
    """Run five nodes with back-to-back rounds on the embedded digits and the default consensus settings."""
    reporter = Reporter(Console(file=sys.stderr))
    with ExperimentRunner.opened(Data(), reporter) as laboratory:
        files = laboratory.new_cluster(laboratory.flat_out())
        with laboratory.running(files) as cluster:
            yield cluster


def trained_leader(cluster: LocalCluster) -> NodeProcess:
    """Wait until all nodes follow one leader, reach all peers, and have a trained model; return the leader."""
    return until(lambda: leader_of_all(cluster, version=1), "all nodes up, with a leader and a model")
