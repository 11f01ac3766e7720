"""The scripted demo: its end condition, its timeouts and its consistency checks."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.demo import scenario
from appliance.demo.cluster import LocalCluster
from appliance.demo.scenario import DemoScenario
from appliance.sdk.views.status import Status, UpdateView
from appliance.sdk.views.studies import StudyView
from tests.unit.demo.cluster_checks_helpers import Node, cluster
from tests.unit.node.api.entries import entry
from tests.unit.node.api.fake import STATUS

ROUNDS = 6


class NullDisplay:
    """A display that shows nothing."""

    def log(self, text: str, *, important: bool = False) -> None: ...

    def show_statuses(self, states: dict[str, Status | None]) -> None: ...


def test_scenario_finishes_only_when_every_node_has_last_round() -> None:
    lineage = [entry(round_, 0.9) for round_ in range(ROUNDS + 1)]
    nodes = [Node(f"node{number}", version=ROUNDS, models=lineage) for number in range(3)]
    with closing(DemoScenario(cluster(*nodes), ROUNDS, NullDisplay())) as demo:
        nodes[2].version = ROUNDS - 1
        demo.poll()
        assert not demo.is_finished(), "one node lacks the last round"
        nodes[2].responds = False
        demo.poll()
        assert not demo.is_finished(), "one node does not respond"
        nodes[2].responds, nodes[2].version = True, ROUNDS
        demo.poll()
        assert demo.is_finished()


def test_wait_for_round_times_out_only_when_rounds_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout applies to each round separately, so a slow machine does not trip it."""
    clock = itertools.count(0.0, scenario.STEP_TIMEOUT_S / 3)
    monkeypatch.setattr(
        "appliance.demo.cluster_checks.time", SimpleNamespace(monotonic=clock.__next__, sleep=lambda _: None)
    )
    nodes = [Node(f"node{number}", version=None) for number in range(3)]

    class Slow(NullDisplay):
        """Commits a round at every poll, except the last round."""

        def show_statuses(self, states: dict[str, Status | None]) -> None:
            lineage = [entry(round_, 0.9) for round_ in range(min(len(nodes[0].models) + 1, ROUNDS))]
            for node in nodes:
                node.models, node.version = lineage, len(lineage) - 1

    with closing(DemoScenario(cluster(*nodes), ROUNDS, Slow())) as demo:
        demo.wait_for_round(ROUNDS - 1)
        with pytest.raises(OperatorError, match=f"timed out .* round {ROUNDS}"):
            demo.wait_for_round(ROUNDS)


def test_check_lineages_accepts_prefix_and_rejects_fork() -> None:
    lineage = [entry(round_, 0.9) for round_ in range(ROUNDS + 2)]
    other = [msgspec.structs.replace(model, here=not model.here) for model in lineage[:-1]]
    nodes = [Node("node0", models=lineage), Node("node1", models=other), Node("node2", models=lineage)]
    with closing(DemoScenario(cluster(*nodes), ROUNDS, NullDisplay())) as demo:
        demo.check_lineages()
        assert demo.lineage == lineage
        nodes[1].models = [*lineage[:-2], msgspec.structs.replace(lineage[-2], digest=compute_digest(b"fork"))]
        with pytest.raises(OperatorError, match="lineage of node1 differs"):
            demo.check_lineages()


def test_poll_fails_when_node_retrains_for_same_round() -> None:
    study = StudyView("digits", "training", "is training", STATUS.round - 1, None, None, None, {})
    update = UpdateView(STATUS.round - 1, 100, 0.9, 0.1, study="digits")
    node = Node("node1", update=update, training="digits", studies=[study])
    with closing(DemoScenario(cluster(node), ROUNDS, NullDisplay())) as demo:
        demo.poll()
        node.update = msgspec.structs.replace(update, round=STATUS.round)
        node.training = None
        demo.poll()
        node.training = "digits"
        with pytest.raises(OperatorError, match=r"node1 .*retraining"):
            demo.poll()


def test_resignation_ends_when_the_same_node_is_elected_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """With raftos, the node that has resigned may win the next election."""
    terms = iter([STATUS.term, STATUS.term, STATUS.term + 1])
    node = SimpleNamespace(name="node1", is_running=True, config=SimpleNamespace(state=None))
    node.status = lambda: msgspec.structs.replace(STATUS, leader="node1", term=next(terms), model=None, update=None)
    monkeypatch.setattr(scenario, "NodeApi", lambda _: SimpleNamespace(resign=lambda: None))

    with closing(DemoScenario(LocalCluster([node]), ROUNDS, NullDisplay())) as demo:
        demo.resign()
    assert next(terms, None) is None, "it waits for a later term"
