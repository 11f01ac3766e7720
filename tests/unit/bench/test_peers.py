"""The p2pfl-node adapter of the framework comparison: a model's accuracy arrives one round after the model."""

from types import SimpleNamespace
from typing import cast

import pytest

from appliance.demo.cluster import LocalCluster
from appliance.sdk.views.models import LineageEntry
from bench.peers.figures import summarize
from bench.peers.measure import RunResult, wait_until_evaluated
from bench.peers.ours import P2pflNodeRun
from tests.unit.bench.figures_helpers import run
from tests.unit.node.api.entries import entry


class Node:
    """Commits another model whenever its lineage is read. The newest model is not evaluated."""

    name, is_running = "node0", True

    def __init__(self) -> None:
        self.newest = 2

    def status(self) -> SimpleNamespace:
        """Return the status fields that the benchmark reads."""
        return SimpleNamespace(
            model=SimpleNamespace(version=self.newest), judged=SimpleNamespace(version=self.newest - 1)
        )

    def lineage(self) -> list[LineageEntry]:
        """Return all models."""
        entries = [entry(version, 0.9 + version / 100) for version in range(self.newest)] + [entry(self.newest)]
        self.newest += 1
        return entries


@pytest.fixture
def p2pfl_run() -> P2pflNodeRun:
    return P2pflNodeRun(cast("LocalCluster", SimpleNamespace(nodes=[Node()])))


def test_wait_until_evaluated_gives_last_model_an_accuracy(p2pfl_run: P2pflNodeRun) -> None:
    assert [model.accuracy for model in p2pfl_run.models()] == [0.9, 0.91, None]
    models = wait_until_evaluated(p2pfl_run, 2, timeout_s=5.0)
    assert [model.accuracy for model in models[:3]] == [0.9, 0.91, 0.92]


def test_model_timestamp_does_not_change_after_evaluation(p2pfl_run: P2pflNodeRun) -> None:
    before = [model.at for model in p2pfl_run.models()]
    assert [model.at for model in p2pfl_run.models()][:3] == before


def test_summary_of_p2pfl_run_has_final_accuracy(p2pfl_run: P2pflNodeRun) -> None:
    other = run(0.0, 1.0)
    ours = RunResult(tuple(wait_until_evaluated(p2pfl_run, 2, timeout_s=5.0)[:3]), 5.0, other.memory, 1.0, other.load)
    assert summarize([ours]).accuracy == pytest.approx(0.92)
