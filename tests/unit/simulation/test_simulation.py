"""Simulation of whole studies without node processes."""

import csv
import dataclasses
from collections.abc import Iterator
from pathlib import Path

import joblib
import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer

from appliance.aggregation.serialization import parse_model, read_network_layout, serialize
from appliance.aggregation.wide_ring import Words
from appliance.federation.secagg.encoding import LocalResult
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.settings import Aggregation, Data, Privacy, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.events import Events
from appliance.simulation.secure_sum import SiteBehavior
from appliance.simulation.simulation import Simulation

pytestmark = pytest.mark.slow

SHARED = Privacy("sum", site_metrics="shared")
COLUMNS = [f"mean {name}" for name in ("radius", "texture", "smoothness", "compactness", "concavity", "symmetry")]
OPTIONS: dict[str, object] = {
    "label": "diagnosis",
    "classes": ["benign", "malignant"],
    "numbers": COLUMNS,
    "class_weights": [1.0, 9.0],
}


@pytest.mark.release
def test_class_weighted_study_detects_rare_class(tmp_path: Path) -> None:
    """A model that always predicts benign has 90% accuracy but no recall, so the test checks F1."""
    dataset = load_breast_cancer()
    malignant, benign = np.flatnonzero(dataset.target == 0)[:40], np.flatnonzero(dataset.target == 1)
    indices = [list(dataset.feature_names).index(name) for name in COLUMNS]
    with (tmp_path / "patients.csv").open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow([*COLUMNS, "diagnosis"])
        for row in np.random.default_rng(0).permutation([*malignant, *benign]):
            table.writerow([*dataset.data[row][indices], "benign" if dataset.target[row] else "malignant"])
    study = Study("tumours", task=TaskSettings("tabular", "patients", options=OPTIONS), training=Training(seed=4))
    sites = [Data("table", tmp_path / "patients.csv", shard=shard, shards=3) for shard in range(3)]
    with joblib.parallel_config("threading"):
        run = Simulation(study, sites, tmp_path)
        *_, last = run.run(30, Aggregation())
    assert not run.events.rollbacks
    assert last.f1 is not None
    assert last.f1 > 0.6


def test_relative_path_names_the_file_of_the_current_directory_in_a_later_run(tmp_path, monkeypatch):
    options = {"label": "y", "classes": ["no", "yes"], "numbers": ["x"]}
    study = Study("relative", task=TaskSettings("tabular", "rows", options=options))
    sites = [Data("table", Path("rows.csv"), shard=shard, shards=3) for shard in range(3)]

    validation_rows = []
    for rows in (300, 3000):
        directory = tmp_path / "project"
        directory.mkdir()
        monkeypatch.chdir(directory)
        lines = [f"{row},{('no', 'yes')[row % 2]}" for row in range(rows)]
        Path("rows.csv").write_text("\n".join(["x,y", *lines, ""]))

        *_, last = Simulation(study, sites, directory).run(1, Aggregation())
        validation_rows.append(last.samples)
        directory.rename(tmp_path / str(rows))  # the next run has another directory at the same path

    assert validation_rows[0] < 300 < validation_rows[1]


@pytest.fixture
def sequential() -> Iterator[None]:
    with joblib.parallel_config("sequential"):
        yield


def _digits(privacy: Privacy, cache: Path) -> Simulation:
    study = Study("digits", task=TaskSettings("cnn"), training=Training(0.01, batch_size=32), privacy=privacy)
    return Simulation(study, [Data(shard=shard, shards=3) for shard in range(3)], cache)


def _arrays(model: bytes | memoryview) -> dict[str, np.ndarray]:
    return dict(parse_model(model, read_network_layout(model)))


class _FixedUpdates(SiteBehavior):
    """Site 0 has 1,535 rows and adds 1 to every weight. The others have 1,024 rows and subtract 1."""

    def result(self, site: str, plan: RoundPlan, base: bytes, result: LocalResult) -> LocalResult:
        if plan.kind != "train":
            return result
        change, samples = (1, 1535) if site == "site0" else (-1, 1024)
        arrays = {name: values + change for name, values in _arrays(base).items()}
        return LocalResult(serialize(arrays, read_network_layout(base)), samples, result.statistics)


@pytest.mark.release
@pytest.mark.usefixtures("sequential")
@pytest.mark.parametrize(
    ("privacy", "strategy", "change"),
    [
        (Privacy("sealed"), "mean", -513 / 3583),
        (Privacy("sum"), "mean", -1 / 3),
        (SHARED, "mean", -513 / 3583),
        (SHARED, "median", -1),
    ],
)
def test_update_weights_match_those_of_cluster(tmp_path: Path, privacy: Privacy, strategy: str, change: float) -> None:
    run = _digits(privacy, tmp_path)
    curve = list(run.run(1, Aggregation(strategy), _FixedUpdates()))
    assert [metrics.samples for metrics in curve] == [360, 360]
    assert run.events == Events()
    for name, values in _arrays(run.initial_model).items():
        np.testing.assert_allclose(_arrays(run.last_model)[name], values + change, atol=1e-6)


@dataclasses.dataclass
class _ScaledUpdates(SiteBehavior):
    """The given sites multiply their change by 100 in the third training round."""

    sites: tuple[str, ...]

    def result(self, site: str, plan: RoundPlan, base: bytes, result: LocalResult) -> LocalResult:
        if site not in self.sites or plan.round != 3 + plan.uses_secagg:
            return result
        update = _arrays(result.weights)
        arrays = {name: values + 100 * (update[name] - values) for name, values in _arrays(base).items()}
        return dataclasses.replace(result, weights=serialize(arrays, read_network_layout(base)))


@pytest.mark.release
@pytest.mark.usefixtures("sequential")
def test_oversized_update_is_limited_and_its_site_named(tmp_path: Path) -> None:
    run = _digits(SHARED, tmp_path)
    list(run.run(3, Aggregation(norm_limit=True), _ScaledUpdates(("site1",))))
    assert run.events == Events(limited={"site1": [3]})


@pytest.mark.release
@pytest.mark.usefixtures("sequential")
@pytest.mark.parametrize("privacy", [Privacy("sealed"), Privacy("sum"), SHARED])
def test_much_worse_model_is_rolled_back_and_that_round_does_not_count(tmp_path: Path, privacy: Privacy) -> None:
    run = _digits(privacy, tmp_path)
    curve = list(run.run(4, Aggregation(), _ScaledUpdates(tuple(run.names))))
    assert len(run.events.rollbacks) == 1
    assert len(curve) == 6
    assert curve[4] == curve[2]
    assert run.trained_rounds == [0, 1, 2, 3, 3, 4]


class _Garbage(SiteBehavior):
    def vector(self, site: str, plan: RoundPlan, chunks: Iterator[Words]) -> Iterator[Words]:
        return (~chunk for chunk in chunks) if site == "site2" and plan.round > 3 else chunks


@pytest.mark.release
@pytest.mark.usefixtures("sequential")
def test_invalid_sums_pause_study(tmp_path: Path) -> None:
    run = _digits(SHARED, tmp_path)
    assert len(list(run.run(10, Aggregation(), _Garbage()))) == 5
    assert len(run.events.rollbacks) == 3
    assert run.events.pause
