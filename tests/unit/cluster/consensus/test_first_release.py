"""Consensus resumes from state stored by version 0.1, which had no signatures."""

import shutil
from pathlib import Path

import pytest

from tests.compatibility.releases.stored import NODES, unpack
from tests.unit.cluster.consensus.loopback import LoopbackCluster, Node, free_cluster, until

pytestmark = pytest.mark.timeout(60)


@pytest.mark.slow
@pytest.mark.parametrize("shutdown", ["clean", "killed"])
async def test_cluster_from_version_0_1_resumes_and_can_enable_bft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shutdown: str
) -> None:
    unpack("b76272b", tmp_path / "stored")
    for name in NODES:
        shutil.copytree(tmp_path / "stored" / shutdown / name / "state/consensus", tmp_path / name)
    monkeypatch.setattr(Node, "restore", lambda _node, state: len(state))  # the fake can't decode stored studies
    async with LoopbackCluster(len(NODES), tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        await leader.driver.propose(b"new")
        await until(lambda: all(node.data[-1:] == [b"new"] for node in cluster.nodes.values()))
        assert all(node.data == leader.data and len(node.data) > 300 for node in cluster.nodes.values())
        assert not leader.driver.status().membership.guarded
        await leader.driver.enable_bft()
        await until(lambda: all(node.driver.status().membership.guarded for node in cluster.nodes.values()))
        # The unsigned entries are compacted into a snapshot, so a new node can verify the rest of the log.
        await until(lambda: leader.raft.log.compacted_index >= 4400)
        member = free_cluster(1).members["node0"]
        joined = await cluster.join("node3", member)
        await leader.driver.add_member("node3", member)
        await until(lambda: "node3" in leader.driver.status().membership.voters)
        await leader.driver.propose(b"newer")
        await until(lambda: joined.data[-1:] == [b"newer"])
