"""How good our own models are is known a round later than the models."""

from types import SimpleNamespace
from typing import cast

import pytest

from appliance.local.cluster import LocalCluster
from appliance.operator.views import LineageEntry
from bench.peers.figures import figures
from bench.peers.measure import Samples, wait_until_judged
from bench.peers.ours import OurTeam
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
def team() -> OurTeam:
    return OurTeam(cast("LocalCluster", SimpleNamespace(nodes=[Node()])))


def test_the_last_model_of_a_run_has_an_accuracy(team: OurTeam) -> None:
    assert [model.accuracy for model in team.models()] == [0.9, 0.91, None]
    models = wait_until_judged(team, 2, within_s=5.0)
    assert [model.accuracy for model in models[:3]] == [0.9, 0.91, 0.92]


def test_a_model_keeps_its_time_when_it_is_judged(team: OurTeam) -> None:
    before = [model.at for model in team.models()]
    assert [model.at for model in team.models()][:3] == before


def test_figures_of_our_runs_have_an_accuracy_and_the_seconds_to_it(team: OurTeam) -> None:
    other = run(0.0, 1.0)
    ours = Samples(tuple(wait_until_judged(team, 2, within_s=5.0)[:3]), 5.0, other.memory, 1.0, other.load)
    assert figures([ours]).accuracy == pytest.approx(0.92)
