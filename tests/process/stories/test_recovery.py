"""After two of five nodes are destroyed, the rest recover as a new cluster with the commands in docs/operate.md."""

import re
import shlex
import shutil
import subprocess

import msgspec
import pytest

from appliance.common.ids import NodeName
from appliance.common.settings import ExchangeName, Models, Rounds, StudiesSettings
from tests.process.cluster import Cluster, NodeProcess, cli, plan
from tests.process.conftest import MakeCluster
from tests.process.stories.machines import EACH, blocks
from tests.process.waiting import until

LEFT, LOST = ("node0", "node1", "node2"), ("node3", "node4")
CAREFUL = "node2"
"""The node whose operator must approve each study."""
ROUNDS = Rounds(interval_s=0.0, deadline_s=20.0, quorum=3)
STATE = "/var/lib/p2pfl-node"


@pytest.mark.parametrize("exchange", [pytest.param("sealed", marks=pytest.mark.nightly), "sum"])
def test_three_survivors_of_five_recover_as_new_cluster(make_cluster: MakeCluster, exchange: ExchangeName) -> None:
    cluster = make_cluster(plan(5, rounds=ROUNDS, exchange=exchange))
    left = [cluster[name] for name in LEFT]
    cluster[CAREFUL].change(studies=StudiesSettings(accept="ask"))
    for node in left:
        node.change(models=Models(keep=1000))  # however many rounds there are meanwhile
    cluster.start()
    cluster.wait_first_model(60)
    _call(cluster[CAREFUL], "study", "approve", "ann")
    until(lambda: cluster[CAREFUL].lineage()[-1].updates == 5, "all sites take part", within_s=60)
    for name in LOST:
        cluster[name].kill()
        shutil.rmtree(cluster[name].folder)

    each, on_one, on_others = (block for block in blocks("operate.md") if _is_of_recovery(block[1]))
    assert each[0] == EACH
    known = {node.name: _known(_type(cluster, node, each[1])) for node in left}
    first = cluster[max(known, key=lambda name: known[name])]
    files = {node.name: _models(node) for node in left}
    _type(cluster, first, on_one[1])
    lineage = until(first.lineage, f"{first.name} knows the lineage")
    waits = "is waiting for more sites: a round needs 3, but the cluster has 1"
    until(lambda: [study.text for study in first.api.status().studies] == [waits], f"the study {waits}")

    members = [first.name]
    for node in left:
        if node is not first:
            _type(cluster, node, on_others[1])
            _add(cluster, first, node, members)
            members.append(node.name)
    cluster.wait_version(len(lineage) + 1, left)
    for node in left:
        now = node.lineage()
        cluster.check_rounds(now)
        assert [model.digest for model in now[: len(lineage)]] == [model.digest for model in lineage]
        # Not a proposed model that was never committed: the node removes that one.
        kept = {(model.digest, inode) for model in lineage if (inode := files[node.name].get(model.digest))}
        assert kept
        assert kept <= _models(node).items(), "a model was downloaded again"
        assert "Traceback" not in node.log()
    assert now[-1].updates == 3


def _is_of_recovery(commands: str) -> bool:
    return "member recover" in commands or "consensus" in commands


def _call(node: NodeProcess, *words: str) -> str:
    called = subprocess.run(cli(*words, "--config", node.config_path), capture_output=True, text=True, check=False)
    assert called.returncode == 0, called.stderr
    return called.stdout


def _type(cluster: Cluster, node: NodeProcess, commands: str) -> str:
    """Run the page's commands on a node, and return their output."""
    said = ""
    for line in commands.splitlines():
        match shlex.split(line.replace(STATE, str(node.config.state))):
            case ["systemctl", "stop", _]:
                assert node.stop() == 0
            case ["systemctl", "start", _]:
                cluster.start(node.name)
            case ["p2pfl-node", *words]:
                said += _call(node, *words)
            case words:
                subprocess.run(words, check=True)
    return said


def _known(said: str) -> list[int]:
    """Return the term and log index from the first line of the output."""
    found = re.search(r"term (\d+), entry (\d+)$", said.splitlines()[0])
    assert found is not None, said
    return [int(number) for number in found.groups()]


def _add(cluster: Cluster, first: NodeProcess, node: NodeProcess, members: list[NodeName]) -> None:
    """Add a node as the page describes for new members."""
    own = node.config.cluster
    named = {name: own.members[name] for name in (*members, node.name)}
    node.change(cluster=msgspec.structs.replace(own, members=named, join=True))
    cluster.start(node.name)
    port = str(node.config.me.mesh_port)
    assert f"{node.name} is now a voter" in _call(
        first, "member", "add", node.name, "--host", "127.0.0.1", "--mesh-port", port
    )


def _models(node: NodeProcess) -> dict[str, int]:
    """Return the inode of each stored model, by digest. It changes if the model is downloaded again."""
    return {f"sha256:{path.stem}": path.stat().st_ino for path in (node.config.state / "models").glob("*.safetensors")}
