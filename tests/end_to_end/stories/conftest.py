"""The default timeout of the stories, and the clusters that they share.

A story that only adds studies uses a shared cluster. One that injects a fault or changes a node uses ``make_cluster``.
"""

import contextlib
from pathlib import Path

import pytest

from p2pfl_node import Node
from tests.end_to_end.process.cluster import Cluster, plan
from tests.end_to_end.process.script_cluster import ScriptCluster

TIMEOUT_S = 600
"""Each wait also has its own timeout. A scenario takes several times longer when another runs in parallel."""
SHARED_CLUSTERS = ("shared_cluster", "script_cluster")
LONGEST_FILES = [Path(__file__).with_name(name) for name in ("test_releases.py", "test_tutorials.py")]


def pytest_collection_modifyitems(items):
    """Start the longest stories early. Otherwise one worker runs them after the other has finished."""
    items.sort(key=lambda item: item.path not in LONGEST_FILES)


def pytest_itemcollected(item):
    if item.path.parent != Path(__file__).parent:
        return
    if item.get_closest_marker("timeout") is None:
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))
    for name in SHARED_CLUSTERS:
        if name in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group(name))


@pytest.fixture(scope="session")
def running_cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shared") / "cluster"
    with contextlib.closing(Cluster(folder, plan(3, exchange="sum"))) as cluster:
        cluster.start()
        cluster.wait_version(1)
        _pause_studies(cluster)
        yield cluster


@pytest.fixture(scope="session")
def running_script_cluster(tmp_path_factory):
    with ScriptCluster.started(tmp_path_factory.mktemp("scripts")) as cluster:
        yield cluster


@pytest.fixture
def shared_cluster(running_cluster):
    """Three nodes with the built-in trainer. Their first study, ann, is paused."""
    yield running_cluster
    _end_story(running_cluster)


@pytest.fixture
def script_cluster(running_script_cluster):
    """Three nodes without trainers."""
    yield running_script_cluster
    _end_story(running_script_cluster)


def _end_story(cluster):
    for title, log in cluster.logs():
        print(title, log, sep="\n")  # shown if the story fails
    _pause_studies(cluster)


def _pause_studies(cluster):
    node = Node(cluster["node0"].config_path)
    for row in node.studies():
        if row["state"] in ("training", "waiting"):
            node.pause(row["study"])
