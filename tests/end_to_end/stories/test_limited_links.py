"""Real nodes on links of 40 Mbit/s, of which three accept no connections: cut connections, and a relay that hangs."""

import os
import signal
import time

import pytest

from appliance.sdk.client import NodeApi
from bench.links.network import Link, limited_network
from bench.peers.programs import Programs
from bench.synthetic_cluster import Release, SyntheticCluster
from tests.end_to_end.process.waiting import until
from tests.unit.bench.test_links import needs_namespaces

MEGABYTES = 6
LINKS = [Link(40, outbound_only=index > 1) for index in range(5)]


@pytest.fixture
def programs(tmp_path_factory):
    programs = Programs(tmp_path_factory.mktemp("links"))
    yield programs
    for name in programs.alive():
        programs.kill(name)


@needs_namespaces
@pytest.mark.alone
def test_rounds_survive_cut_connections_and_a_silent_relay(programs):
    with limited_network(LINKS) as sites:
        cluster = SyntheticCluster(programs, Release(), len(LINKS), sites)
        cluster.start(MEGABYTES, "sum")
        node0 = NodeApi(programs.directory / "cluster/node0/state")
        until(lambda: (commits := cluster.commits()) and commits[-1].updates == 5, "a round of all sites", within_s=120)
        until(lambda: all(view.transfer for view in node0.status().nodes.values()), "each site's progress")

        leader, elections = int(node0.status().leader.removeprefix("node")), cluster.count_elections()
        first, sent, cuts = len(cluster.commits()), sites[4].sent_bytes(), []

        def cut_until_two_rounds():
            sites[leader if len(cuts) % 2 else 4].cut_connections()
            cuts.append(time.monotonic())
            return len(cluster.commits()) >= first + 2

        until(cut_until_two_rounds, "two rounds with cut connections", within_s=90, every_s=2.7)
        assert len(cuts) > 3
        assert cluster.count_elections() == elections
        assert [commit.updates for commit in cluster.commits()[first : first + 2]] == [5, 5]
        assert sites[4].sent_bytes() - sent < 3 * MEGABYTES * 1e6, "an update was sent again from its start"

        until(lambda: node0.status().nodes["node1"].transfer, "node1 to be in a transfer")
        os.kill(cluster.pids[1], signal.SIGSTOP)
        until(lambda: cluster.commits()[-1].updates == 4, "a round without node1", within_s=40)
