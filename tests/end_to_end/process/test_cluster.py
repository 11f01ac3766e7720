"""Real node processes: election, rounds, the API contract, SIGKILL and graceful shutdown.

All other behaviour of full nodes is tested on virtual time (``tests/simulated/virtual``).
"""

import json
import signal
from typing import Any

import pytest

from appliance.protocol.settings import Rounds
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, NodeProcess, digest, plan
from tests.end_to_end.process.cluster_helpers import LINEAGE_KEYS, STATUS_KEYS
from tests.end_to_end.process.waiting import until
from tests.unit.backup.sites import find_unlisted


def test_nodes_elect_leader_commit_rounds_and_shut_down_cleanly(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(3))
    cluster.start()
    leader = cluster.wait_leader()
    cluster.wait_version(2)
    leader = until(lambda: _stable_leader(cluster), "a leader, and the contract's status on all")
    _check_model(leader)
    lineage = leader.lineage()
    cluster.check_rounds(lineage)
    assert any(model.updates == 3 for model in lineage)
    _check_contract(leader)

    # Stop the leader first: it transfers leadership, then exits cleanly and in time.
    followers = [node for node in cluster.running if node is not leader]
    leader.signal(signal.SIGTERM)
    assert leader.wait_exit() == 0
    assert "stopping: transferring leadership" in leader.log()
    successor = cluster.wait_leader(followers, other_than=leader)
    elections = json.loads(successor.api.get("/v1/elections"))
    assert {"at", "term", "node", "from", "to"} <= elections[-1].keys()
    cluster.wait_version(cluster.latest_version() + 1, followers)
    for node in followers:
        node.signal(signal.SIGTERM)
    assert [node.wait_exit() for node in followers] == [0, 0]
    state = leader.config.state
    assert find_unlisted(path.relative_to(state) for path in state.rglob("*")) == []
    for node in cluster.nodes.values():
        assert "Traceback" not in node.log()


def _stable_leader(cluster: Cluster) -> NodeProcess | None:
    """Return the leader once all nodes agree on it and see each other as up, otherwise None."""
    leader = cluster.leader()
    if leader is None:
        return None
    for node in cluster.running:
        status: dict[str, Any] = json.loads(node.api.get("/v1/status"))
        assert status.keys() >= STATUS_KEYS
        assert status["node"] == node.name
        assert status["participant"] == "active"
        assert status["aggregator"] in {"active", "inactive"}
        assert status["faults"] == []
        assert status["model"].keys() >= {"version", "digest", "accuracy", "loss"}
        assert status["peers"].keys() == cluster.nodes.keys() - {node.name}
        is_leader = node is leader
        if (
            status["role"] != ("leader" if is_leader else "follower")
            or status["leader"] != leader.name
            or status["aggregator"] != ("active" if is_leader else "inactive")
            or (status["period_left_s"] is None) == is_leader
            or set(status["peers"].values()) != {"up"}
            or not status["ready"]
        ):
            return None
    return leader


def _check_model(node: NodeProcess) -> None:
    """Check that the digest of a downloaded model is in the lineage."""
    newest = max(model.version for model in node.api.lineage() if model.here)
    assert digest(node.api.model(node.api.lineage_entry(newest))) == node.lineage()[newest].digest
    assert digest(node.api.get("/v1/model")) in [model.digest for model in node.lineage()]


def _check_contract(node: NodeProcess) -> None:
    lineage = json.loads(node.api.get("/v1/lineage"))
    assert all(model.keys() >= LINEAGE_KEYS for model in lineage)
    assert b"p2pfl_model_version" in node.api.get("/metrics")
    assert node.api.get("/healthz")


@pytest.mark.quick
def test_paused_or_killed_leader_loses_and_forks_nothing(make_cluster: MakeCluster) -> None:
    """Invariants 1, 2 and 6. When a paused leader resumes, it still believes that it is the leader."""
    cluster = make_cluster(plan(3, rounds=Rounds(interval_s=0.0, deadline_s=20.0)))
    cluster.start()
    paused = cluster.wait_leader()
    cluster.wait_version(1)
    others = [node for node in cluster.running if node is not paused]
    paused.signal(signal.SIGSTOP)
    killed = cluster.wait_leader(others, other_than=paused)
    cluster.wait_version(cluster.latest_version(others) + 1, others)
    term = until(killed.status, "the new leader responds").term
    paused.signal(signal.SIGCONT)
    until(lambda: cluster.leader() is killed, "all follow the new leader, the one that was paused too")
    assert until(paused.status, "the one that was paused answers").term == term

    killed.kill()
    cluster.wait_leader(other_than=killed)
    version = cluster.latest_version()
    cluster.start(killed.name)
    cluster.wait_version(version + 1)
    for node in cluster.running:
        cluster.check_rounds(node.lineage())
        assert "Traceback" not in node.log()
