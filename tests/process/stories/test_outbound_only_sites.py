"""Real nodes, some of them outbound-only: their peers are configured with a port on which nothing listens."""

import msgspec

from appliance.operator.views import Status
from tests.process.cluster import Cluster, NodeProcess, plan
from tests.process.conftest import MakeCluster
from tests.process.waiting import until

CLOSED = ("node2", "node3")
NOBODY_LISTENS = 5
"""A node uses the first three of its ten ports."""


def _close(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        members = dict(node.config.cluster.members)
        for name in CLOSED:
            if name != node.name:
                place = members[name]
                members[name] = msgspec.structs.replace(place, mesh_port=place.mesh_port + NOBODY_LISTENS)
        node.change(cluster=msgspec.structs.replace(node.config.cluster, members=members))


def _ways(node: NodeProcess) -> dict[str, str]:
    status: Status | None = node.status()
    return {} if status is None else status.network.ways


def test_outbound_only_sites_train_lead_and_survive_loss_of_relay(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(4, exchange="sum"))
    _close(cluster)
    cluster.start()
    cluster.wait_leader()
    until(
        lambda: _ways(cluster["node0"]) == {"node1": "direct", "node2": "it dials us", "node3": "it dials us"}, "ways"
    )
    until(lambda: "through" in _ways(cluster["node2"]).get("node3", ""), "a relayed route")
    until(lambda: any(model.updates == 4 for model in cluster["node0"].lineage()), "a round with all sites")

    while (leader := cluster.wait_leader()).name not in CLOSED:
        leader.api.resign()
        cluster.wait_leader(other_than=leader)
    cluster.wait_version(cluster.newest_version() + 2)

    third = cluster[_ways(cluster["node2"])["node3"].split()[1]]
    third.kill()
    rest = cluster.running
    cluster.wait_leader(rest)
    version = cluster.newest_version(rest)
    cluster.wait_version(version + 2, rest)
    assert rest[0].lineage()[version + 2].updates == 3
    for node in rest:
        cluster.check_rounds(node.lineage())
        assert "Traceback" not in node.log()
