"""Two exports of studies that differ by one row determine none of that row's values."""

import dataclasses
import io

import numpy as np
import pandas as pd
import pytest
import torch

from appliance.aggregation.column_statistics import read_statistics
from appliance.aggregation.trees.forest import Forest
from appliance.aggregation.trees.growth import base_logits
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.trainer.export.program import export_program
from appliance.trainer.export.synthetic_task import create_synthetic_task

pytestmark = pytest.mark.slow
OPTIONS = {"label": "days", "numbers": ["age", "dose", "flag", "marker"]}
MODELS = {"network": {"hidden": [4]}, "trees": {"model": "trees"}}
PRIVACY = {"sealed": Privacy("sealed"), "sum": Privacy("sum", site_metrics="shared")}
"""With either, the statistics cover all training rows of a site."""
PERSONS = {
    "one": {"age": 48, "dose": 4.5, "flag": 1, "marker": np.nan, "days": 1346},
    "another": {"age": 67, "dose": 11.0, "flag": 0, "marker": 3.5, "days": 820},
}


def write_site(path, seed, extra_rows=()):
    rng = np.random.default_rng(seed)
    rows = np.arange(201)
    columns = {
        "age": rng.normal(55, 13, len(rows)).round(),
        "dose": rng.lognormal(2, 0.5, len(rows)).round(1),
        "flag": (rows < 2).astype(int),
        "marker": np.where(rows < 4, np.nan, rng.normal(3, 1, len(rows))),
        "days": rng.normal(1000, 300, len(rows)).round(),
    }
    records = [*pd.DataFrame(columns).to_dict("records"), *extra_rows]
    pd.DataFrame(records).to_csv(path, index=False)
    return path


def train(folder, model, exchange, extra_rows):
    """Return the task and the last model of a study in which the first site has further training rows."""
    folder.mkdir()
    validation = write_site(folder / "validation.csv", seed=9)
    tables = [write_site(folder / f"{site}.csv", site, extra_rows if site == 0 else ()) for site in range(3)]
    task = TaskSettings("tabular", "table", options=OPTIONS | MODELS[model])
    study = Study("s", task=task, rounds=Rounds(last=4), privacy=PRIVACY[exchange])
    simulation = Simulation(study, [Data("table", table, held_out=validation) for table in tables], folder)
    list(simulation.run(4, study.aggregation))
    return task, simulation.last_model


@pytest.mark.parametrize(("model", "exchange"), [("network", "sealed"), ("trees", "sum")])
def test_withdrawn_row_could_have_had_other_values_in_every_column(tmp_path, model, exchange):
    task, without = train(tmp_path / "without", model, exchange, [])
    expected = read_statistics(without)
    assert expected[3].all()
    for name, row in PERSONS.items():
        _, trained = train(tmp_path / name, model, exchange, [row])
        assert np.array_equal(read_statistics(trained), expected)

    if model == "network":
        exported = export_program(create_synthetic_task(task, trained, None), trained, {})
        state = torch.export.load(io.BytesIO(exported)).state_dict
        [pooled] = [tensor for name, tensor in state.items() if name.endswith("pooled")]
        assert np.array_equal(pooled, expected)


def test_base_scores_of_trees_do_not_count_a_class():
    forest = dataclasses.replace(Forest.empty(1, [], classes=2), rows=1000.0)
    bases = [base_logits(forest, np.array([700.0 - change, 300.0 + change])).item() for change in range(10)]
    assert len(set(bases)) <= 2
    assert bases[0] == pytest.approx(np.log(3 / 7), abs=0.04)
