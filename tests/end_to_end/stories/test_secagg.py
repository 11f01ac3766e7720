"""Secure aggregation on real nodes continues after the leader is killed."""

import pytest
from msgspec.structs import replace

from appliance.node.membership.cluster_init import default_privacy
from appliance.protocol.settings import Privacy
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import plan


@pytest.mark.parametrize(
    ("nodes", "privacy"),
    [pytest.param(5, Privacy("sum"), marks=pytest.mark.release), (3, default_privacy(3))],
    ids=["five", "quick-start"],
)
def test_secure_aggregation_continues_after_leader_is_killed(
    make_cluster: MakeCluster, nodes: int, privacy: Privacy
) -> None:
    """The three-node case is the cluster that ``init`` creates in the quick start."""
    cluster = make_cluster(replace(plan(nodes, exchange="sum"), privacy=privacy))
    cluster.start()
    leader = cluster.wait_leader()
    cluster.wait_version(3)
    leader.kill()
    cluster.wait_version(cluster.latest_version() + 2, cluster.running)
    lineage = cluster.running[0].lineage()
    cluster.check_rounds(lineage)
    assert lineage[1].updates == nodes
    assert lineage[-1].updates == nodes - 1
    assert lineage[-2].metrics is not None
    for node in cluster.running:
        assert "Traceback" not in node.log()
