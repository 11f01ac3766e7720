"""The demonstration's own patience: it must not end while a node has yet to hear of the last commit."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.local.demo import scenario as story
from appliance.local.demo.scenario import DemoScenario
from appliance.operator.views import Status, UpdateView
from tests.unit.local.test_cluster_checks import Node, cluster
from tests.unit.operator.entries import entry
from tests.unit.operator.fake import STATUS

ROUNDS = 6


class Silent:
    """A display that shows nothing."""

    def log(self, text: str, *, important: bool = False) -> None: ...

    def show_statuses(self, states: dict[str, Status | None]) -> None: ...


def test_it_is_over_only_when_every_node_has_heard_of_the_last_round() -> None:
    lineage = [entry(round_, 0.9) for round_ in range(ROUNDS + 1)]
    nodes = [Node(f"node{number}", version=ROUNDS, models=lineage) for number in range(3)]
    with closing(DemoScenario(cluster(*nodes), ROUNDS, Silent())) as story:
        nodes[2].version = ROUNDS - 1
        story.poll()
        assert not story.is_finished(), "one node lacks the last round"
        nodes[2].answers = False
        story.poll()
        assert not story.is_finished(), "one node does not answer"
        nodes[2].answers, nodes[2].version = True, ROUNDS
        story.poll()
        assert story.is_finished()


def test_it_waits_as_long_as_rounds_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine too: each round has the limit for itself."""
    clock = itertools.count(0.0, story.STEP_TIMEOUT_S / 3)
    monkeypatch.setattr(
        "appliance.local.cluster_checks.time", SimpleNamespace(monotonic=clock.__next__, sleep=lambda _: None)
    )
    nodes = [Node(f"node{number}", version=None) for number in range(3)]

    class Slow(Silent):
        """Commits a round whenever somebody looks, but not the last one."""

        def show_statuses(self, states: dict[str, Status | None]) -> None:
            lineage = [entry(round_, 0.9) for round_ in range(min(len(nodes[0].models) + 1, ROUNDS))]
            for node in nodes:
                node.models, node.version = lineage, len(lineage) - 1

    with closing(DemoScenario(cluster(*nodes), ROUNDS, Slow())) as told:
        told.wait_for_round(ROUNDS - 1)
        with pytest.raises(OperatorError, match=f"in vain for round {ROUNDS}"):
            told.wait_for_round(ROUNDS)


def test_nodes_agree_when_one_knows_less_of_the_same_models() -> None:
    lineage = [entry(round_, 0.9) for round_ in range(ROUNDS + 2)]
    other = [msgspec.structs.replace(model, here=not model.here) for model in lineage[:-1]]
    nodes = [Node("node0", models=lineage), Node("node1", models=other), Node("node2", models=lineage)]
    with closing(DemoScenario(cluster(*nodes), ROUNDS, Silent())) as story:
        story.check_lineages()
        assert story.lineage == lineage
        nodes[1].models = [*lineage[:-2], msgspec.structs.replace(lineage[-2], digest=compute_digest(b"fork"))]
        with pytest.raises(OperatorError, match="the lineage of node1 is another one"):
            story.check_lineages()


def test_a_node_that_trains_twice_for_a_round_ends_the_demonstration() -> None:
    node = Node("node1")
    with closing(DemoScenario(cluster(node), ROUNDS, Silent())) as story:
        story.poll()
        node.update = UpdateView(STATUS.round, 100, 0.9, 0.1)
        node.progress = None
        story.poll()
        node.progress = 0.4
        with pytest.raises(OperatorError, match=f"node1 trains twice for round {STATUS.round}"):
            story.poll()
