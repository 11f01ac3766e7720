"""Real nodes on limited links: cut connections, a relay that hangs, and a link that is often down."""

import os
import signal
import time

import pytest

from appliance.sdk.client import NodeApi
from bench.links.network import Link, limited_network
from bench.peers.programs import Programs
from bench.releases import Release
from bench.synthetic_cluster import SyntheticCluster
from tests.end_to_end.process.waiting import until
from tests.unit.bench.links_helpers import needs_namespaces

MEGABYTES = 6
LINKS = [Link(40, outbound_only=index > 1) for index in range(5)]


@pytest.fixture
def programs(tmp_path_factory):
    programs = Programs(tmp_path_factory.mktemp("links"))
    yield programs
    for name in programs.alive():
        programs.kill(name)


@pytest.mark.release
@needs_namespaces
@pytest.mark.alone
def test_rounds_survive_cut_connections_and_a_silent_relay(programs):
    with limited_network(LINKS) as sites:
        cluster = SyntheticCluster(programs, Release(), len(LINKS), sites)
        cluster.start(MEGABYTES, "sum", rounds="grace_s = 5.0")
        node0 = NodeApi(programs.directory / "cluster/node0/state")
        until(lambda: (commits := cluster.commits()) and commits[-1].updates == 5, "a round of all sites", within_s=120)
        until(lambda: all(view.transfer for view in node0.status().nodes.values()), "each site's progress")

        leader, elections = int(node0.status().leader.removeprefix("node")), cluster.count_elections()
        first, sent, cuts = len(cluster.commits()), sites[4].sent_bytes(), []

        def cut_until_two_rounds():
            if not cuts or time.monotonic() - cuts[-1] > 2.7:
                sites[leader if len(cuts) % 2 else 4].cut_connections()
                cuts.append(time.monotonic())
            return len(cluster.commits()) >= first + 2

        # Poll often, or the count of bytes includes the third round's update.
        until(cut_until_two_rounds, "two rounds with cut connections", within_s=90, every_s=0.1)
        assert len(cuts) > 3
        assert cluster.count_elections() == elections
        assert [commit.updates for commit in cluster.commits()[first : first + 2]] == [5, 5]
        assert sites[4].sent_bytes() - sent < 3 * MEGABYTES * 1e6, "an update was sent again from its start"

        until(lambda: node0.status().nodes["node1"].transfer, "node1 to be in a transfer")
        os.kill(cluster.pids[1], signal.SIGSTOP)
        until(lambda: cluster.commits()[-1].updates == 4, "a round without node1", within_s=40)


@pytest.mark.release
@needs_namespaces
@pytest.mark.alone
def test_site_with_one_megabit_is_in_every_round_and_loses_no_transfer(programs):
    with limited_network([Link(50)] * 4 + [Link(1)]) as sites:
        cluster = SyntheticCluster(programs, Release(), len(sites), sites)
        cluster.start(2, "sum")
        until(lambda: len(cluster.commits()) > 3, "two rounds of training", within_s=200)
        assert {commit.updates for commit in cluster.commits()[1:]} == {5}
        logs = "".join(log.read_text() for log in programs.directory.glob("node*.log"))
        assert "sent nothing" not in logs
        assert "retrying secure aggregation" not in logs


@pytest.mark.release
@needs_namespaces
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_rounds_of_all_sites_finish_on_a_flapping_link_with_few_more_bytes(programs):
    """A round takes about 20 s, and the link is up for 15 s and down for 10 s."""
    with limited_network([Link(4)] * 5) as sites:
        cluster = SyntheticCluster(programs, Release(), len(sites), sites)
        cluster.start(4, "sum", rounds="quorum = 5")

        def measure_round(meanwhile=lambda: None):
            commits, sent, began = len(cluster.commits()), sum(site.sent_bytes() for site in sites), time.monotonic()
            until(lambda: meanwhile() or len(cluster.commits()) > commits, "the next round", within_s=200, every_s=0.1)
            return sum(site.sent_bytes() for site in sites) - sent, time.monotonic() - began

        until(lambda: len(cluster.commits()) > 2, "the first round of training", within_s=200, every_s=0.1)
        steady_bytes, steady_s = measure_round()
        leader = NodeApi(programs.directory / "cluster/node0/state").status().leader
        site, since, states = sites[3 if leader == "node4" else 4], time.monotonic(), [True]

        def flap():
            if (is_up := (time.monotonic() - since) % 25 < 15) != states[-1]:
                site.set_connected(is_up)
                states.append(is_up)

        rounds = [measure_round(flap) for _ in range(2)]
        ratio = sum(sent for sent, _ in rounds) / 2 / steady_bytes
        print(f"steady: {steady_bytes / 1e6:.1f} MB, {steady_s:.0f} s; flapping: {ratio:.2f} times the bytes, {rounds}")
        assert states.count(False) >= 2
        assert ratio <= 1.5
        assert {commit.updates for commit in cluster.commits()[1:]} == {5}
