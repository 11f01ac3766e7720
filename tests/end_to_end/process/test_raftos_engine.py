"""``consensus.engine = "raftos"``: upstream raftos 0.2.6, unchanged, in node processes."""

import contextlib
import functools
import socket
from pathlib import Path

import msgspec
import pytest

from appliance.node.membership.cluster_init import ClusterPlan
from appliance.protocol.settings import Consensus
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import Cluster, plan
from tests.end_to_end.process.waiting import until

UPSTREAM = Path(__file__).parents[3] / ".venv" / "upstream"
"""Where ``make test-slow`` installs raftos, separately because it is not a dependency."""

LONG_TIMEOUTS = Consensus(engine="raftos", heartbeat_interval_s=0.2, election_timeout_s=3.0)
"""A second election before the first commit would leave upstream stuck for good (docs/internals/consensus.md)."""


def _has_model_or_second_term(cluster: Cluster) -> bool:
    return any(node.lineage() or ((status := node.status()) and status.term > 1) for node in cluster.nodes.values())


def _start_uncontested(make_cluster: MakeCluster, plan: ClusterPlan) -> Cluster:
    """Start clusters until one commits its first model: a contested first election leaves upstream stuck for good."""
    for _ in range(4):
        cluster = make_cluster(plan)
        cluster.start()
        with contextlib.suppress(AssertionError):
            # On a busy machine, the trainer may need longer to load than the wait for the model.
            until(functools.partial(_has_model_or_second_term, cluster), "the first election's result", within_s=60)
        with contextlib.suppress(AssertionError):
            cluster.wait_initial_model(20.0)
            return cluster
        cluster.close()
    raise AssertionError("none of four clusters committed a model")


@pytest.mark.timeout(500)
@pytest.mark.skipif(
    not (UPSTREAM / "raftos").is_dir(), reason=f"raftos is not installed in {UPSTREAM}; make test-slow does it"
)
def test_raftos_engine_elects_leader_and_commits_round(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(UPSTREAM))
    secret = tmp_path / "raftos.secret"
    secret.write_bytes(bytes(range(32)))
    secret.chmod(0o600)
    cluster = _start_uncontested(
        make_cluster, plan(3, consensus=msgspec.structs.replace(LONG_TIMEOUTS, raftos_secret=secret))
    )
    leader = cluster.wait_leader()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outsider:
        for node in cluster.nodes.values():
            outsider.sendto(b"not a message", (node.config.me.host, node.config.me.consensus_port))
    cluster.wait_version(1)
    cluster.check_rounds(leader.lineage())
    for node in cluster.nodes.values():
        assert node.log().count("which is unsafe") == 1
        assert "docs/internals/consensus.md" in node.log()
        status = node.status()
        assert status is not None
        assert status.network.datagrams_refused == {"strangers": 1}
        assert (node.config.state / "raftos").is_dir(), "another engine ran"
        assert not (node.config.state / "consensus").exists(), "another engine ran too"
