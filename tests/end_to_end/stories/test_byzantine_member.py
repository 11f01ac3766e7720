"""With one Byzantine member of four, and real TLS, files and time, the others make progress
(docs/concepts/security.md).
"""

import contextlib

import pytest

from appliance.common.errors import OperatorError
from appliance.node.node import HEALTH_CHECK_INTERVAL_S
from appliance.protocol.settings import Rounds
from appliance.sdk.views.models import LineageEntry
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.byzantine_node import ATTACK_FILE, ATTACKS, PERFORMED_FILE
from tests.end_to_end.process.cluster import RELAXED_TIMEOUTS, Cluster, NodeProcess, plan
from tests.end_to_end.process.waiting import until

ROUNDS = Rounds(interval_s=0.1, deadline_s=4.0)
DEPOSED_WITHIN_S = ROUNDS.interval_s + 2 * ROUNDS.deadline_s + 2 * HEALTH_CHECK_INTERVAL_S
"""The time after which followers stop supporting a leader that completes no round."""
ELECTED_WITHIN_S = 2 * 2.5 * RELAXED_TIMEOUTS.election_timeout_s
"""Two election attempts, each after the maximum election timeout."""
NEW_VERSIONS = 2
PROGRESS_WITHIN_S = DEPOSED_WITHIN_S + ELECTED_WITHIN_S + NEW_VERSIONS * ROUNDS.deadline_s


@pytest.mark.alone
def test_correct_nodes_make_progress_after_each_byzantine_attack(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(4, rounds=ROUNDS))
    byzantine, *honest = cluster.nodes.values()
    byzantine.module = "tests.end_to_end.process.byzantine_node"
    cluster.start()
    cluster.wait_version(0)
    for attack in ATTACKS:
        _run_attack(cluster, byzantine, attack)
        _check_progress(cluster, honest, f"after the Byzantine node {attack}")


def _run_attack(cluster: Cluster, byzantine: NodeProcess, attack: str) -> None:
    """Wait until the Byzantine node has carried out an attack. Other leaders resign, so that it gets elected."""
    performed = byzantine.folder / PERFORMED_FILE
    (byzantine.folder / ATTACK_FILE).write_text(attack)

    def is_performed() -> bool:
        if performed.exists() and attack in performed.read_text().splitlines():
            return True
        leader = cluster.leader()
        if leader is not None and leader is not byzantine:
            with contextlib.suppress(OperatorError):  # it already lost leadership
                leader.api.resign()
        return False

    until(is_performed, f"the Byzantine node {attack}")


def _check_progress(cluster: Cluster, honest: list[NodeProcess], when: str) -> None:
    """Check that the correct nodes commit the same new models in time, and keep all members and the study."""
    version = cluster.latest_version(honest) + NEW_VERSIONS

    def found() -> list[list[LineageEntry]] | None:
        cluster.check_lineages()
        lineages = [node.lineage()[: version + 1] for node in honest]
        return lineages if all(len(lineage) > version for lineage in lineages) else None

    lineages = until(found, f"version {version} {when}", within_s=PROGRESS_WITHIN_S)
    one, *others = [[(model.digest, model.committed_at) for model in lineage] for lineage in lineages]
    assert others == [one, one]
    for node in honest:
        assert node.api.members().voters.keys() == cluster.nodes.keys()
        assert all(found.view.state in {"training", "waiting"} for found in node.api.studies())
        assert "Traceback" not in node.log()
