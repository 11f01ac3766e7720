"""``consensus.engine = "raftos"`` with default timers, in five node processes."""

import socket

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.operator_requests import RemoveMember
from appliance.protocol.settings import Consensus
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.waiting import until


def test_nodes_train_and_continue_after_a_killed_leader_and_a_resignation(make_cluster):
    cluster = make_cluster(plan(5, consensus=Consensus(engine="raftos"), exchange="sum"))
    cluster.start()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outsider:
        for node in cluster.nodes.values():
            outsider.sendto(b"not a message", (node.config.me.host, node.config.me.consensus_port))
    cluster.wait_version(2)
    for node in cluster.nodes.values():
        assert node.status().network.datagrams_refused == {"strangers": 1}
        assert not (node.config.state / "consensus").exists(), "the built-in engine ran"

    killed = cluster.wait_leader()
    killed.kill()
    cluster.wait_version(cluster.latest_version() + 2)

    cluster.start(killed.name)
    leader = cluster.wait_leader()
    term = leader.status().term
    leader.api.resign()
    until(lambda: leader.status().term > term, "another term", within_s=30)
    cluster.wait_version(cluster.latest_version() + 2)

    with pytest.raises(OperatorError, match="fixed members"):
        leader.api.submit_request(RemoveMember(killed.name))
    assert cluster.wait_leader().status().faults == []
