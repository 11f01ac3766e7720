"""Consensus goes on from what version 0.1 has stored, which knew no signatures."""

import shutil
from pathlib import Path

import pytest

from tests.releases.stored import NODES, unpack
from tests.unit.consensus.loopback import Loopback, Node, free_cluster, until

pytestmark = pytest.mark.timeout(60)


@pytest.mark.parametrize("ended", ["clean", "killed"])
async def test_its_cluster_goes_on_and_can_be_guarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ended: str
) -> None:
    unpack("b76272b", tmp_path / "stored")
    for name in NODES:
        shutil.copytree(tmp_path / "stored" / ended / name / "state/consensus", tmp_path / name)
    monkeypatch.setattr(Node, "restore", lambda _node, state: len(state))  # studies, which nobody here can read
    async with Loopback(len(NODES), tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        await leader.driver.propose(b"new")
        await until(lambda: all(node.data[-1:] == [b"new"] for node in cluster.nodes.values()))
        assert all(node.data == leader.data and len(node.data) > 300 for node in cluster.nodes.values())
        assert not leader.driver.status().membership.guarded
        await leader.driver.enable_bft()
        await until(lambda: all(node.driver.status().membership.guarded for node in cluster.nodes.values()))
        # What came before is in a snapshot, since signatures cover none of it. So a new node can be sure of the rest.
        await until(lambda: leader.driver.status().first_index > 4400)
        member = free_cluster(1).members["node0"]
        joined = await cluster.join("node3", member)
        await leader.driver.add_member("node3", member)
        await until(lambda: "node3" in leader.driver.status().membership.voters)
        await leader.driver.propose(b"newer")
        await until(lambda: joined.data[-1:] == [b"newer"])
