"""Secure aggregation on real nodes continues after the leader is killed."""

from msgspec.structs import replace

from appliance.node.membership.cluster_init import default_privacy
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import plan

NODES = 3


def test_secure_aggregation_continues_after_leader_is_killed(make_cluster: MakeCluster) -> None:
    """This is the cluster that ``init`` creates in the quick start."""
    cluster = make_cluster(replace(plan(NODES, exchange="sum"), privacy=default_privacy(NODES)))
    cluster.start()
    leader = cluster.wait_leader()
    cluster.wait_version(3)
    leader.kill()
    cluster.wait_version(cluster.latest_version() + 2, cluster.running)
    lineage = cluster.running[0].lineage()
    cluster.check_rounds(lineage)
    assert lineage[1].updates == NODES
    assert lineage[-1].updates == NODES - 1
    assert lineage[-2].metrics is not None
    for node in cluster.running:
        assert "Traceback" not in node.log()
