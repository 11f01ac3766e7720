"""Regression with the task ``tabular``."""

import io
from pathlib import Path
from threading import Event
from typing import Any

import joblib
import numpy as np
import pytest
import torch

from appliance.aggregation.column_statistics import with_statistics
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Aggregation, Data, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.export.program import export_program
from appliance.trainer.tabular import regression
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.schema_check import match_report
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.tabular.regression_helpers import OPTIONS, columns, make, write


def trained(task: Task, epochs: int = 15) -> tuple[Trainer, bytes]:
    trainer = Trainer(Training(epochs=epochs, learning_rate=0.003, batch_size=256), task)
    result = trainer.train(
        with_statistics(trainer.initial_model(), trainer.column_sums().pooled_statistics()), round=1, stop=Event()
    )
    assert result is not None
    return trainer, result.weights


@pytest.mark.release
@pytest.mark.parametrize("offset", [0.0, 1e7])
def test_predicted_total_and_intervals_are_accurate_for_skewed_target(tmp_path: Path, offset: float) -> None:
    new, output = write(tmp_path / "new.csv", 6000, offset, seed=1), tmp_path / "predictions.csv"
    trainer, model = trained(make(write(tmp_path / "t.csv", 6000, offset), {"held_out": new}))
    rows, figures = predict(OPTIONS, model, new, output)
    names = "cost", "cost_predicted", "cost_low", "cost_high"
    cost, predicted, low, high = (each - offset for each in columns(output, *names))
    assert np.median(cost) < 0.5 * cost.mean(), "skewed"
    assert predicted.sum() == pytest.approx(cost.sum(), rel=0.07)
    assert rows == 6000
    assert figures == pytest.approx(
        {"predicted total": (predicted + offset).sum(), "predicted mean": (predicted + offset).mean()}, rel=1e-6
    )
    assert ((low <= predicted) & (predicted <= high)).all()
    metrics, inside = trainer.evaluate(model), ((low <= cost) & (cost <= high)).mean()
    assert inside == pytest.approx(0.8, abs=0.06)
    assert not metrics.has_accuracy
    assert metrics.own == pytest.approx(
        {
            "R2": 1 - ((cost - predicted) ** 2).mean() / cost.var(),
            "absolute error": np.abs(cost - predicted).mean(),
            "RMSE": ((cost - predicted) ** 2).mean() ** 0.5,
            "share in range": inside,
        },
        rel=0.01,
    )


@pytest.mark.release
def test_federated_regression_reaches_noise_floor(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    speed, memory = random.normal(60, 20, 3000), random.choice([4, 8, 16], 3000)
    price = 900 + 12 * speed + 60 * memory + random.normal(0, 100, 3000)
    table = np.column_stack([speed, memory, price])
    np.savetxt(
        tmp_path / "t.csv", table, fmt="%.1f", delimiter=";", header="speed;memory;price", comments="", encoding="utf-8"
    )
    options: dict[str, Any] = {"label": "price", "numbers": ["speed", "memory"]}
    study = Study(
        "prices",
        task=TaskSettings("tabular", "prices", options=options),
        training=Training(learning_rate=0.005),
        rounds=Rounds(watch="R2"),
    )
    sites = [Data("table", tmp_path / "t.csv", shard=shard, shards=3, alpha=0.5) for shard in range(3)]
    with joblib.parallel_config("threading"):
        simulation = Simulation(study, sites, tmp_path)
        first, *_, last = simulation.run(12, Aggregation())
    assert not simulation.events.rollbacks
    assert first.own["R2"] < 0.2
    assert last.own["R2"] > 0.9
    assert last.own["RMSE"] == pytest.approx(100, rel=0.25)


@pytest.mark.slow
def test_exported_program_returns_prediction_and_interval(tmp_path: Path) -> None:
    task = make(write(tmp_path / "t.csv", 200))
    _, model = trained(task, epochs=1)
    program = torch.export.load(io.BytesIO(export_program(task, model, {}))).module()
    predicted, low, high = program(torch.tensor([[50.0, 5.0], [np.nan, 1.0]])).T
    assert ((low <= predicted) & (predicted <= high)).all()
    assert predicted.mean() > 50, "in the target's unit, not standardized"


def test_prediction_interval_always_contains_mean() -> None:
    outputs = torch.tensor([[0.0, -1.0, 2.0, 100.0, 10.0, 0.0, 1e3], [3.0, 1.0, -1.0, 100.0, 10.0, 0.0, 1e3]])
    assert regression.to_predictions(outputs).tolist() == [[100, 90, 120], [130, 90, 130]]


def test_targets_with_decimal_commas_are_parsed(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("age;days;cost\n" + "61,5;2;1234,5\n40;1;\n33;7;-8,25\n" * 10, encoding="utf-8")
    task = make(path)
    assert {*task.training.targets.tolist(), *task.held_out.targets.tolist()} == {1234.5, -8.25}  # type: ignore[attr-defined]
    assert len(task.training) + len(task.held_out) == 20, "rows without a target are dropped"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("12 %", "line 3: cost has '12 %' and also '3'; write all values in one unit"),
        ("2024-01-31", "line 3: cost is not a number: '2024-01-31'"),
        ("yes", "line 3: cost is not a number: 'yes'. If the labels are classes"),
        ('"1,23.50"', "line 3: cost is not a number: '1,23.50'"),
        ("inf", "line 3: cost is inf, but targets are limited to 1e+15"),
        ("9e30", "line 3: cost is 9e+30, but targets are limited to 1e+15"),
    ],
)
def test_invalid_target_is_rejected_with_line_number(tmp_path: Path, value: str, message: str) -> None:
    path = tmp_path / "t.csv"
    path.write_text(f"age,days,cost\n1,2,3\n1,2,{value}\n")
    with pytest.raises(OperatorError) as raised:
        make(path)
    assert str(raised.value).startswith(f"{path}: {message}")


def test_binary_target_without_classes_produces_warning(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("age,days,cost\n" + "1,2,0\n1,2,1\n" * 10)
    first, *_ = match_report(TaskSettings("tabular", "t", options=OPTIONS), Data("table", path)).lines
    assert first.startswith("WARNING: cost has only the values 0, 1. If they are classes")


def test_target_outside_range_is_clipped(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("age,days,cost\n" + "1,2,-5\n1,2,7\n1,2,inf\n" * 10)
    task = make(path, range=[0, 100])
    assert {*task.training.targets.tolist(), *task.held_out.targets.tolist()} == {0, 7, 100}  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"class_weights": [1, 2]}, "class_weights: has no effect without classes; remove it"),
        ({"classes": ["a", "b"], "range": [0, 1]}, "range: has no effect on classes; remove it"),
        ({"range": [5, 5]}, "range: must be the minimum and maximum"),
        ({"range": [0, 1e300]}, "range: must be the minimum and maximum"),
        ({"range": 5}, "range: must be a table or a list"),
        ({"range": [5]}, "range: "),
        ({"classes": []}, "classes: has 0 entries; at least 2 are needed"),
    ],
)
def test_invalid_regression_options_are_rejected(options: dict[str, object], message: str) -> None:
    with pytest.raises(OperatorError) as raised:
        parse_options(OPTIONS | options)
    assert str(raised.value).startswith(f"task.options.{message}")
