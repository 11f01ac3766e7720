"""Simulation of whole studies without node processes."""

import csv
from pathlib import Path
from typing import Any
from unittest import mock

import joblib
import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer

from appliance.aggregation.factory import create_strategy
from appliance.common.settings import Aggregation, Data, ExchangeName, Privacy, TaskSettings, Training
from appliance.common.study import Study
from appliance.local import simulation
from appliance.local.simulation import Simulation

COLUMNS = [f"mean {name}" for name in ("radius", "texture", "smoothness", "compactness", "concavity", "symmetry")]
OPTIONS: dict[str, object] = {
    "label": "diagnosis",
    "classes": ["benign", "malignant"],
    "numbers": COLUMNS,
    "class_weights": [1.0, 9.0],
}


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
    assert not run.rollbacks
    assert last.f1 is not None
    assert last.f1 > 0.6


@pytest.mark.parametrize(("exchange", "weight"), [("sealed", 479), ("sum", 384)])
def test_update_weights_match_those_of_real_cluster(tmp_path: Path, exchange: ExchangeName, weight: int) -> None:
    strategies: list[mock.Mock] = []

    def spy(*arguments: Any) -> mock.Mock:
        strategies.append(mock.Mock(wraps=create_strategy(*arguments)))
        return strategies[-1]

    study = Study("digits", privacy=Privacy(exchange))
    with joblib.parallel_config("threading"), mock.patch.object(simulation, "create_strategy", spy):
        run = Simulation(study, [Data(shard=shard, shards=3) for shard in range(3)], tmp_path)
        list(run.run(1, Aggregation()))
    assert [call.args[1] for call in strategies[0].add.call_args_list] == [weight] * 3
