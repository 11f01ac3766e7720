"""Real node processes: a site restores itself on an empty machine while the others train."""

import shutil
import subprocess

from appliance.node.membership.handler import RESTORED_MARKER
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import cli, plan
from tests.end_to_end.process.waiting import until


def test_node_restored_from_a_backup_made_during_training_votes_and_trains_again(make_cluster: MakeCluster, tmp_path):
    cluster = make_cluster(plan(3))
    cluster.start()
    cluster.wait_version(2)
    node, other, _ = cluster.running
    archive, options = tmp_path / "node.backup", ("--config", node.config_path)
    subprocess.run(cli("backup", archive, *options), check=True)
    cluster.wait_version(cluster.latest_version() + 2)
    node.kill()
    shutil.rmtree(node.folder)
    cluster.wait_version(cluster.latest_version() + 2)

    subprocess.run(cli("restore", archive, *options), check=True)
    assert (node.config.state / RESTORED_MARKER).exists()
    cluster.start(node.name)
    until(lambda: not (node.config.state / RESTORED_MARKER).exists(), "the node's demotion", within_s=60)
    until(lambda: node.name in other.api.members().voters, "the node's promotion", within_s=60)
    subprocess.run(cli("restore", "--reconcile", "--yes", *options), check=True)

    other.kill()  # the remaining quorum needs the restored node's votes and updates
    cluster.wait_version(cluster.latest_version() + 3)
    assert node.lineage()[-1].updates == 2
