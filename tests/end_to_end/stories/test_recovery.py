"""After two of five nodes are destroyed, the rest recover as a new cluster with the commands in
docs/operations/backup-and-recovery.md.
"""

import re
import shlex
import shutil
import subprocess

import msgspec
import pytest

from appliance.common.ids import NodeName
from appliance.protocol.settings import ExchangeName, Models, Rounds, StudiesSettings
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, NodeProcess, cli, plan
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.machines import blocks

SURVIVORS, LOST = ("node0", "node1", "node2"), ("node3", "node4")
MANUAL_APPROVER = "node2"
"""The node whose operator must approve each study."""
ROUNDS = Rounds(interval_s=0.0, deadline_s=20.0, quorum=3)
STATE = "/var/lib/p2pfl-node"


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
def test_three_survivors_of_five_recover_as_new_cluster(make_cluster: MakeCluster, exchange: ExchangeName) -> None:
    cluster = make_cluster(plan(5, rounds=ROUNDS, exchange=exchange))
    survivors = [cluster[name] for name in SURVIVORS]
    cluster[MANUAL_APPROVER].reconfigure(studies=StudiesSettings(accept="ask"))
    for node in survivors:
        node.reconfigure(models=Models(keep=1000))  # however many rounds there are meanwhile
    cluster.start()
    cluster.wait_initial_model(60)
    _call(cluster[MANUAL_APPROVER], "study", "approve", "ann")
    until(lambda: cluster[MANUAL_APPROVER].lineage()[-1].updates == 5, "all sites take part", within_s=60)
    for name in LOST:
        cluster[name].kill()
        shutil.rmtree(cluster[name].folder)

    each, on_one, on_others = blocks(
        "operations/backup-and-recovery.md", "Recover from a permanent loss of quorum", "Recover with a shared CA"
    )
    assert each[0] == "survivors"
    positions = {node.name: _last_log_position(_run_block(cluster, node, each[1])) for node in survivors}
    first = cluster[max(positions, key=lambda name: positions[name])]
    files = {node.name: _models(node) for node in survivors}
    _run_block(cluster, first, on_one[1])
    lineage = until(first.lineage, f"{first.name} knows the lineage")
    expected_text = "is waiting for more sites: a round needs 3, but the cluster has 1"
    is_paused = first.api.status().studies[0].state == "paused"  # if the nodes were lost just after a sum
    until(lambda: is_paused or first.api.status().studies[0].text == expected_text, f"the study {expected_text}")

    members = [first.name]
    for node in survivors:
        if node is not first:
            _run_block(cluster, node, on_others[1])
            _add(cluster, first, node, members)
            members.append(node.name)
    if is_paused:
        _call(first, "study", "resume", "ann")
    cluster.wait_version(len(lineage) + 1, survivors)
    for node in survivors:
        current = node.lineage()
        cluster.check_rounds(current)
        assert [model.digest for model in current[: len(lineage)]] == [model.digest for model in lineage]
        # Not a proposed model that was never committed: the node removes that one.
        kept = {(model.digest, inode) for model in lineage if (inode := files[node.name].get(model.digest))}
        assert kept
        assert kept <= _models(node).items(), "a model was downloaded again"
        assert "Traceback" not in node.log()
    assert current[-1].updates == 3


def _call(node: NodeProcess, *args: str) -> str:
    result = subprocess.run(cli(*args, "--config", node.config_path), capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def _run_block(cluster: Cluster, node: NodeProcess, commands: str) -> str:
    """Run the page's commands on a node, and return their output."""
    output = ""
    for line in commands.splitlines():
        match shlex.split(line.replace(STATE, str(node.config.state))):
            case ["systemctl", "stop", _]:
                assert node.stop() == 0
            case ["systemctl", "start", _]:
                cluster.start(node.name)
            case ["p2pfl-node", *args]:
                output += _call(node, *args)
            case args:
                subprocess.run(args, check=True)
    return output


def _last_log_position(output: str) -> list[int]:
    """Return the term and log index from the first line of the output."""
    match = re.search(r"term (\d+), entry (\d+)$", output.splitlines()[0])
    assert match is not None, output
    return [int(number) for number in match.groups()]


def _add(cluster: Cluster, first: NodeProcess, node: NodeProcess, members: list[NodeName]) -> None:
    """Add a node as the page describes for new members."""
    cluster_config = node.config.cluster
    initial_members = {name: cluster_config.members[name] for name in (*members, node.name)}
    node.reconfigure(cluster=msgspec.structs.replace(cluster_config, members=initial_members, join=True))
    cluster.start(node.name)
    port = str(node.config.me.mesh_port)
    assert f"{node.name} is now a voter" in _call(
        first, "member", "add", node.name, "--host", "127.0.0.1", "--mesh-port", port
    )


def _models(node: NodeProcess) -> dict[str, int]:
    """Return the inode of each stored model, by digest. It changes if the model is downloaded again."""
    return {f"sha256:{path.stem}": path.stat().st_ino for path in (node.config.state / "models").glob("*.safetensors")}
