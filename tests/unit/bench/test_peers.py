"""How good our own models are is known a round later than the models."""

from types import SimpleNamespace
from typing import cast

import pytest

from appliance.local.cluster import LocalCluster
from appliance.operator.views import LineageEntry
from bench.peers.figures import summarize
from bench.peers.measure import RunResult, wait_until_evaluated
from bench.peers.ours import P2pflNodeRun
from tests.unit.bench.test_figures import run
from tests.unit.operator.entries import entry


class Node:
    """Makes another model each time its lineage was read; the newest one is not judged."""

    name, is_running = "node0", True

    def __init__(self) -> None:
        self.newest = 2

    def status(self) -> SimpleNamespace:
        """Return what the benchmark looks at."""
        return SimpleNamespace(
            model=SimpleNamespace(version=self.newest), judged=SimpleNamespace(version=self.newest - 1)
        )

    def lineage(self) -> list[LineageEntry]:
        """Return all models."""
        made = [entry(version, 0.9 + version / 100) for version in range(self.newest)] + [entry(self.newest)]
        self.newest += 1
        return made


@pytest.fixture
def team() -> P2pflNodeRun:
    return P2pflNodeRun(cast("LocalCluster", SimpleNamespace(nodes=[Node()])))


def test_the_last_model_of_a_run_has_an_accuracy(team: P2pflNodeRun) -> None:
    assert [model.accuracy for model in team.models()] == [0.9, 0.91, None]
    models = wait_until_evaluated(team, 2, timeout_s=5.0)
    assert [model.accuracy for model in models[:3]] == [0.9, 0.91, 0.92]


def test_a_model_keeps_its_time_when_it_is_judged(team: P2pflNodeRun) -> None:
    before = [model.at for model in team.models()]
    assert [model.at for model in team.models()][:3] == before


def test_figures_of_our_runs_have_an_accuracy_and_the_seconds_to_it(team: P2pflNodeRun) -> None:
    other = run(0.0, 1.0)
    ours = RunResult(tuple(wait_until_evaluated(team, 2, timeout_s=5.0)[:3]), 5.0, other.memory, 1.0, other.load)
    assert summarize([ours]).accuracy == pytest.approx(0.92)
