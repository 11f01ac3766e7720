"""Checks on a local cluster: waiting with a timeout, agreement on a leader, and safety violations."""

from typing import Any, cast

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.demo import cluster_checks
from appliance.demo.cluster_checks import (
    SafetyChecker,
    agreed_leader,
    all_have_version,
    most_complete_lineage,
    wait_until,
)
from appliance.node.status.history import RoleChange
from tests.unit.demo.cluster_checks_helpers import Node, cluster
from tests.unit.node.api.entries import entry


def test_wait_until_timeout_names_condition() -> None:
    with pytest.raises(OperatorError, match=r"timed out after 0 s .* a miracle"):
        wait_until(lambda: None, "a miracle", timeout_s=0.01, interval_s=0.001)


def test_wait_until_returns_first_truthy_value() -> None:
    values = iter([None, 0, 7])
    assert wait_until(lambda: next(values), "seven", interval_s=0.0) == 7


def test_agreed_leader_requires_all_nodes_up_and_following() -> None:
    leader = agreed_leader(cluster(), version=3)
    assert leader is not None
    assert leader.name == "node1"
    for broken in (
        Node("node0", leader="node0"),
        Node("node0", leader=None),
        Node("node0", down=frozenset({"node2"})),
        Node("node0", responds=False),
    ):
        assert agreed_leader(cluster(broken)) is None
    for behind in (Node("node0", version=2), Node("node0", version=None)):
        assert agreed_leader(cluster(behind), version=3) is None
        assert agreed_leader(cluster(behind)) is not None


def test_all_have_version_is_false_if_any_node_lags() -> None:
    ahead = Node("node0", version=4).status()
    assert all_have_version(3, [ahead, Node("node1", version=3).status()])
    for behind in (Node("node1", version=2), Node("node1", version=None), Node("node1", responds=False)):
        assert not all_have_version(3, [ahead, behind.status()])


@pytest.fixture
def safety(monkeypatch: pytest.MonkeyPatch) -> SafetyChecker:
    monkeypatch.setattr(cluster_checks, "fetch_elections", lambda node: node.elections)
    return SafetyChecker()


def _check(safety: SafetyChecker, *nodes: Node) -> list[str]:
    safety.check(cast(Any, nodes))
    return safety.violations


def test_most_complete_lineage_prefers_length_then_evaluated_models() -> None:
    long, evaluated, short = [entry(0), entry(1)], [entry(0), entry(1, accuracy=0.9)], [entry(0, accuracy=0.8)]
    assert most_complete_lineage([long, evaluated, short]) is evaluated
    assert most_complete_lineage([short, long]) is long


def test_lineages_of_different_length_are_not_violation(safety: SafetyChecker) -> None:
    short, long = [entry(0)], [entry(0), entry(1)]
    assert _check(safety, Node("a", models=short), Node("b", models=long), Node("c", responds=False)) == []
    assert _check(safety, Node("b", models=long), Node("a", models=short)) == []


def test_fork_is_detected_across_separate_checks(safety: SafetyChecker) -> None:
    assert _check(safety, Node("a", models=[entry(0), entry(1)])) == []
    (problem,) = _check(safety, Node("b", models=[entry(0), entry(1, digest=compute_digest(b"other"))]))
    assert problem.startswith("the lineage of b forks")


def test_two_leaders_in_one_term_are_reported_once(safety: SafetyChecker) -> None:
    def led(name: str, term: int) -> RoleChange:
        return RoleChange(1.0, term, name, "candidate", "leader")

    nodes = Node("a", elections=[led("a", 1), led("b", 2)]), Node("b", elections=[led("b", 2), led("c", 2)])
    assert _check(safety, *nodes) == ["b reports multiple leaders in term 2: ['b', 'c']"]
    assert len(_check(safety, *nodes)) == 1
