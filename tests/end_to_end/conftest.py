"""Fixtures for tests with real processes: clusters that are always shut down, and node logs on failure."""

from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

from appliance.node.membership.cluster_init import ClusterPlan
from tests.end_to_end.process.cluster import Cluster
from tests.end_to_end.process.systemd import Systemd

MakeCluster = Callable[[ClusterPlan], Cluster]

_CLUSTERS = pytest.StashKey[list[Cluster]]()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Run a file's tests in one worker, because they may share a cluster. The stories have their own groups."""
    if item.path.parent.name != "stories":
        item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeCluster]:
    """A factory for clusters that are shut down after the test."""
    clusters: list[Cluster] = request.node.stash.setdefault(_CLUSTERS, [])

    def make(plan: ClusterPlan) -> Cluster:
        cluster = Cluster(tmp_path / f"cluster{len(clusters)}", plan)
        clusters.append(cluster)
        return cluster

    try:
        yield make
    finally:
        for cluster in clusters:
            cluster.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show each node's log below a failure."""
    report = yield
    if report.failed and call.when == "call":
        for cluster in item.stash.get(_CLUSTERS, []):
            report.sections.extend(cluster.logs())
    return report


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[Systemd]:
    listener = Systemd(tmp_path / "notify")
    yield listener
    listener.close()
