"""Watching a cluster: waits end, a leader is one whom all follow, and what must never be is told."""

from dataclasses import dataclass, field
from typing import Any, cast

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.local import cluster_checks
from appliance.local.cluster import LocalCluster
from appliance.local.cluster_checks import (
    SafetyChecker,
    agreed_leader,
    all_have_version,
    most_complete_lineage,
    wait_until,
)
from appliance.node.monitoring.history import RoleChange
from appliance.operator.views import LineageEntry, ModelView, Status, UpdateView
from tests.unit.operator.entries import entry
from tests.unit.operator.fake import DIGEST, STATUS

PEERS = {"node0", "node1", "node2"}


@dataclass
class Node:
    """What a node process would tell."""

    name: str
    leader: str | None = "node1"
    down: frozenset[str] = frozenset()
    version: int | None = 3
    answers: bool = True
    models: list[LineageEntry] = field(default_factory=list)
    seen: list[RoleChange] = field(default_factory=list)
    update: UpdateView | None = STATUS.update
    progress: float | None = STATUS.progress

    def status(self) -> Status | None:
        peers: dict[str, Any] = {peer: "down" if peer in self.down else "up" for peer in PEERS - {self.name}}
        known = None if self.version is None else ModelView(self.version, DIGEST, 0.9, 0.1)
        training = {"update": self.update, "progress": self.progress}
        status = msgspec.structs.replace(
            STATUS, node=self.name, leader=self.leader, peers=peers, model=known, **training
        )
        return status if self.answers else None

    def lineage(self) -> list[LineageEntry]:
        if not self.answers:
            raise OperatorError("no answer")
        return self.models


def cluster(*changed: Node) -> LocalCluster:
    nodes = {name: Node(name) for name in sorted(PEERS)} | {node.name: node for node in changed}
    return LocalCluster(cast(Any, list(nodes.values())))


def test_what_never_comes_is_named() -> None:
    with pytest.raises(OperatorError, match="waited 0 s in vain for a miracle"):
        wait_until(lambda: None, "a miracle", timeout_s=0.01, interval_s=0.001)


def test_what_comes_is_returned() -> None:
    found = iter([None, 0, 7])
    assert wait_until(lambda: next(found), "seven", interval_s=0.0) == 7


def test_a_leader_is_one_whom_all_follow_with_every_peer_up() -> None:
    leader = agreed_leader(cluster(), version=3)
    assert leader is not None
    assert leader.name == "node1"
    for broken in (
        Node("node0", leader="node0"),
        Node("node0", leader=None),
        Node("node0", down=frozenset({"node2"})),
        Node("node0", answers=False),
    ):
        assert agreed_leader(cluster(broken)) is None
    for behind in (Node("node0", version=2), Node("node0", version=None)):
        assert agreed_leader(cluster(behind), version=3) is None
        assert agreed_leader(cluster(behind)) is not None


def test_a_version_is_known_by_all_only_when_the_last_has_heard_of_it() -> None:
    ahead = Node("node0", version=4).status()
    assert all_have_version(3, [ahead, Node("node1", version=3).status()])
    for behind in (Node("node1", version=2), Node("node1", version=None), Node("node1", answers=False)):
        assert not all_have_version(3, [ahead, behind.status()])


@pytest.fixture
def safety(monkeypatch: pytest.MonkeyPatch) -> SafetyChecker:
    monkeypatch.setattr(cluster_checks, "fetch_elections", lambda node: node.seen)
    return SafetyChecker()


def _look(safety: SafetyChecker, *nodes: Node) -> list[str]:
    safety.check(cast(Any, nodes))
    return safety.violations


def test_the_fullest_lineage_is_the_longest_one_and_then_the_one_with_the_most_judged_models() -> None:
    long, judged, short = [entry(0), entry(1)], [entry(0), entry(1, accuracy=0.9)], [entry(0, accuracy=0.8)]
    assert most_complete_lineage([long, judged, short]) is judged
    assert most_complete_lineage([short, long]) is long


def test_lineages_of_different_length_agree(safety: SafetyChecker) -> None:
    short, long = [entry(0)], [entry(0), entry(1)]
    assert _look(safety, Node("a", models=short), Node("b", models=long), Node("c", answers=False)) == []
    assert _look(safety, Node("b", models=long), Node("a", models=short)) == []


def test_a_fork_is_told_even_between_two_looks(safety: SafetyChecker) -> None:
    assert _look(safety, Node("a", models=[entry(0), entry(1)])) == []
    (problem,) = _look(safety, Node("b", models=[entry(0), entry(1, digest=compute_digest(b"other"))]))
    assert problem.startswith("the lineage of b forks")


def test_two_leaders_of_one_term_are_told_once(safety: SafetyChecker) -> None:
    def led(who: str, term: int) -> RoleChange:
        return RoleChange(1.0, term, who, "candidate", "leader")

    nodes = Node("a", seen=[led("a", 1), led("b", 2)]), Node("b", seen=[led("b", 2), led("c", 2)])
    assert _look(safety, *nodes) == ["term 2 has the leaders ['b', 'c'], says b"]
    assert len(_look(safety, *nodes)) == 1
