"""Real nodes with default timers, one of whose disks hangs."""

import pytest

from appliance.protocol.settings import Consensus, Rounds
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.waiting import until


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("role", "directory"), [("leader", ""), ("follower", ""), ("leader", "models")])
def test_rounds_continue_and_status_names_the_disk(make_cluster, tmp_path, role, directory):
    rounds = Rounds(interval_s=0.5, deadline_s=600.0, grace_s=0.0)
    cluster = make_cluster(plan(4, rounds=rounds, consensus=Consensus(), exchange="sum"))
    for node in cluster.nodes.values():
        node.module = "tests.end_to_end.process.hanging_disk_node"
        node.environment = {"HANG_FILE": str(tmp_path / f"{node.name}.hangs")}
    cluster.start()
    cluster.wait_version(2)

    leader = cluster.wait_leader()
    hung = leader if role == "leader" else next(node for node in cluster.running if node is not leader)
    others = [node for node in cluster.running if node is not hung]
    volume = hung.config.state / directory
    (tmp_path / f"{hung.name}.hangs").write_text(str(volume))

    until(lambda: "disk" in hung.status().fault_areas, "status names the disk", within_s=30)
    assert any(f"{volume} " in fault for fault in hung.status().faults)
    cluster.wait_leader(others, other_than=hung)
    cluster.wait_version(cluster.latest_version(others) + 2, others)
    assert not hung.status().ready

    (tmp_path / f"{hung.name}.hangs").unlink()
    cluster.wait_version(cluster.latest_version(others) + 1)
    until(lambda: hung.lineage()[-1].updates == 4, "a round with all sites", within_s=60)
    assert hung.status().faults == []
