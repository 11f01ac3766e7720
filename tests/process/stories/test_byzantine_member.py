"""One member of four lies, with real TLS, files and time: the others go on (docs/security.md)."""

import contextlib

from appliance.common.errors import OperatorError
from appliance.common.settings import Rounds
from appliance.node.node import HEALTH_CHECK_INTERVAL_S
from appliance.operator.views import LineageEntry
from tests.process.byzantine_node import LIE, LIES, TOLD
from tests.process.cluster import CALM, Cluster, NodeProcess, plan
from tests.process.conftest import MakeCluster
from tests.process.waiting import until

ROUNDS = Rounds(interval_s=0.1, deadline_s=4.0)
LEFT_WITHIN_S = ROUNDS.interval_s + 2 * ROUNDS.deadline_s + 2 * HEALTH_CHECK_INTERVAL_S
"""Then nobody protects a leader any more under which no round ends."""
ELECTED_WITHIN_S = 2 * 2.5 * CALM.election_timeout_s
"""Two attempts, each after the longest wait for a leader."""
NEW_VERSIONS = 2
GO_ON_WITHIN_S = LEFT_WITHIN_S + ELECTED_WITHIN_S + NEW_VERSIONS * ROUNDS.deadline_s


def test_a_member_that_lies_stops_nobody(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(4, rounds=ROUNDS))
    liar, *honest = cluster.nodes.values()
    liar.module = "tests.process.byzantine_node"
    cluster.start()
    cluster.wait_version(0)
    for lie in LIES:
        _have_told(cluster, liar, lie)
        _go_on(cluster, honest, f"after the liar {lie}")


def _have_told(cluster: Cluster, liar: NodeProcess, lie: str) -> None:
    """Have the liar tell a lie. Until it has, each other leader resigns, so that its turn comes."""
    told = liar.folder / TOLD
    (liar.folder / LIE).write_text(lie)

    def is_told() -> bool:
        if told.exists() and lie in told.read_text().splitlines():
            return True
        leader = cluster.leader()
        if leader is not None and leader is not liar:
            with contextlib.suppress(OperatorError):  # it leads no more
                leader.api.resign()
        return False

    until(is_told, f"the liar {lie}")


def _go_on(cluster: Cluster, honest: list[NodeProcess], when: str) -> None:
    """All honest nodes get new models in time, the same ones. All members are still there, and so is the study."""
    version = cluster.newest_version(honest) + NEW_VERSIONS

    def found() -> list[list[LineageEntry]] | None:
        cluster.check_lineages()
        lineages = [node.lineage()[: version + 1] for node in honest]
        return lineages if all(len(lineage) > version for lineage in lineages) else None

    lineages = until(found, f"version {version} {when}", within_s=GO_ON_WITHIN_S)
    one, *others = [[(model.digest, model.committed_at) for model in lineage] for lineage in lineages]
    assert others == [one, one]
    for node in honest:
        assert node.api.members().voters.keys() == cluster.nodes.keys()
        assert all(found.view.state in {"training", "waiting"} for found in node.api.studies())
        assert "Traceback" not in node.log()
