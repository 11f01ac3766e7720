"""Real node processes: a site restores itself on an empty machine while the others train."""

import shutil
import subprocess

import pytest
from msgspec.structs import replace

from appliance.node.membership.handler import RESTORED_MARKER
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import QUICK_ROUNDS, cli, plan
from tests.end_to_end.process.waiting import until


@pytest.mark.timeout(600)  # each step has its own limit, and on a busy machine their sum exceeds the default
def test_node_restored_from_a_backup_made_during_training_votes_and_trains_again(make_cluster: MakeCluster, tmp_path):
    cluster = make_cluster(plan(3, rounds=replace(QUICK_ROUNDS, grace_s=0.0)))
    cluster.start()
    cluster.wait_initial_model(within_s=240)  # the trainer imports PyTorch at a low priority
    cluster.wait_version(2)
    node, other, _ = cluster.running
    archive, options = tmp_path / "node.backup", ("--config", node.config_path)
    subprocess.run(cli("backup", archive, *options), check=True, timeout=60)
    cluster.wait_version(cluster.latest_version() + 2)
    node.kill()
    shutil.rmtree(node.folder)
    cluster.wait_version(cluster.latest_version() + 2)

    subprocess.run(cli("restore", archive, *options), check=True, timeout=60)
    assert (node.config.state / RESTORED_MARKER).exists()
    cluster.start(node.name)
    until(lambda: not (node.config.state / RESTORED_MARKER).exists(), "the node's demotion", within_s=60)
    # The leader knows of the commit first. If it is killed then, the others still need its vote to elect a successor.
    until(
        lambda: all(node.name in each.api.members().voters for each in cluster.running),
        "all nodes know of the promotion",
        within_s=60,
    )
    subprocess.run(cli("restore", "--reconcile", "--yes", *options), check=True, timeout=60)

    other.kill()  # the remaining quorum needs the restored node's votes and updates
    cluster.wait_version(cluster.latest_version() + 3)
    assert node.lineage()[-1].updates == 2
