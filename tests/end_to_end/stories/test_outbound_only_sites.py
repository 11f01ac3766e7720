"""Real nodes, some of them outbound-only: their peers are configured with a port on which nothing listens."""

import msgspec
import pytest

from appliance.sdk.views.status import Status
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, NodeProcess, plan
from tests.end_to_end.process.waiting import until

OUTBOUND_ONLY = ("node2", "node3")
UNUSED_PORT_OFFSET = 5
"""A node uses the first three of its ten ports."""


def _block_inbound(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        members = dict(node.config.cluster.members)
        for name in OUTBOUND_ONLY:
            if name != node.name:
                member = members[name]
                members[name] = msgspec.structs.replace(member, mesh_port=member.mesh_port + UNUSED_PORT_OFFSET)
        node.reconfigure(cluster=msgspec.structs.replace(node.config.cluster, members=members))


def _routes(node: NodeProcess) -> dict[str, str]:
    status: Status | None = node.status()
    return {} if status is None else status.network.ways


@pytest.mark.release
def test_outbound_only_sites_train_lead_and_survive_loss_of_relay(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(4, exchange="sum"))
    _block_inbound(cluster)
    cluster.start()
    cluster.wait_leader()
    until(
        lambda: _routes(cluster["node0"]) == {"node1": "direct", "node2": "it dials us", "node3": "it dials us"}, "ways"
    )
    until(lambda: "through" in _routes(cluster["node2"]).get("node3", ""), "a relayed route")
    until(lambda: any(model.updates == 4 for model in cluster["node0"].lineage()), "a round with all sites")

    while (leader := cluster.wait_leader()).name not in OUTBOUND_ONLY:
        leader.api.resign()
        cluster.wait_leader(other_than=leader)
    cluster.wait_version(cluster.latest_version() + 2)

    relay = cluster[_routes(cluster["node2"])["node3"].split()[1]]
    relay.kill()
    survivors = cluster.running
    cluster.wait_leader(survivors)
    version = cluster.latest_version(survivors)
    cluster.wait_version(version + 2, survivors)
    assert survivors[0].lineage()[version + 2].updates == 3
    for node in survivors:
        cluster.check_rounds(node.lineage())
        assert "Traceback" not in node.log()
