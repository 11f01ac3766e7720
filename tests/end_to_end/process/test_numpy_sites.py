"""Real nodes whose sites train with NumPy alone, so this also runs where PyTorch is not installed."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from safetensors.numpy import load

from appliance.protocol.settings import Consensus, ExchangeName
from appliance.site.client import SOCKET, Site
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.numpy_sites_helpers import SITE


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
def test_numpy_sites_continue_after_leader_is_killed(
    make_cluster: MakeCluster, cleanup: ExitStack, exchange: ExchangeName
) -> None:
    cluster = make_cluster(
        plan(4, exchange=exchange, consensus=Consensus(heartbeat_interval_s=0.3, election_timeout_s=3.0))
    )
    for node in cluster.nodes.values():
        node.has_trainer = False
        node.start()
        environment = {**os.environ, "P2PFL_SITE": str(node.config.state / SOCKET)}
        site = cleanup.enter_context(subprocess.Popen([sys.executable, "-c", SITE], env=environment))
        cleanup.callback(site.kill)
    cluster.wait_leader()
    cluster.wait_version(2)

    leader = cluster.wait_leader()
    leader.kill()
    successor = cluster.wait_leader(other_than=leader)
    cluster.wait_version(cluster.latest_version() + 2)
    leader.start()
    cluster.wait_version(cluster.latest_version() + 1)

    lineage = successor.lineage()
    with Site(successor.config.state / SOCKET) as client:
        weights = load(client.model(lineage[-1].digest))["w"]
    # Each round adds one step. Under sum, some rounds only count the sites' rows.
    steps = round(weights[0] / 0.125)
    assert 3 <= steps < len(lineage)
    assert weights.tolist() == pytest.approx([0.125 * steps] * 8, abs=0.01)
    assert [node.name for node in cluster.nodes.values() if "Traceback" in node.log()] == []
