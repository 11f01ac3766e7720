"""Calibration of a network's prediction interval."""

import io
from threading import Event

import numpy as np
import pytest
import torch

from appliance.aggregation.column_statistics import ColumnSums, with_statistics
from appliance.aggregation.model_description import role_by_name
from appliance.aggregation.norm_limits import limited_sites
from appliance.aggregation.serialization import parse_model
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import Metrics, Norms, SiteReport
from appliance.protocol.settings import Aggregation, Training
from appliance.trainer.export.program import export_program
from appliance.trainer.tabular.calibration import CALIBRATION_TENSOR, IntervalCalibration, recalibrate
from appliance.trainer.tabular.predict import predict
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.privacy import points
from tests.unit.trainer.tabular.regression_helpers import columns, make, write

pytestmark = pytest.mark.slow
OPTIONS = {"label": "y", "numbers": [*"abcdefghij"], "hidden": [64], "calibrate": True}
TRAINING = Training(epochs=15, batch_size=100, learning_rate=0.01)


def write_noise(path, rows):
    np.savetxt(
        path,
        np.random.default_rng(rows).normal(size=(rows, 11)),
        "%.3f",
        ",",
        header=",".join("abcdefghijy"),
        comments="",
    )
    return path


def train(trainer, rounds):
    sums = ColumnSums.from_table(trainer.task.table, None)  # a private trainer gives no exact sums
    model = with_statistics(trainer.initial_model(), sums.exact_statistics())
    for round_ in range(1, rounds + 1):
        model = trainer.train(model, round=round_, stop=Event()).weights
    return model


@pytest.mark.release
def test_interval_of_an_overfitted_network_covers_new_rows(tmp_path):
    table, validation, new = (write_noise(tmp_path / f"{rows}.csv", rows) for rows in (100, 1000, 2000))
    plain, trainer = (
        Trainer(TRAINING, make(table, {"held_out": validation}, **OPTIONS | {"calibrate": each}))
        for each in (False, True)
    )
    model = train(trainer, 12)
    before, after = plain.evaluate(train(plain, 12)), trainer.evaluate(model)
    assert before.own["share in range"] < 0.5 < 0.7 < after.own["share in range"]
    assert before.own["R2"] == after.own["R2"]

    model = recalibrate(model, after)
    predict(OPTIONS, model, new, tmp_path / "out.csv")
    target, low, high, *features = columns(tmp_path / "out.csv", "y", "y_low", "y_high", *OPTIONS["numbers"])
    assert ((low <= target) & (target <= high)).mean() == pytest.approx(0.8, abs=0.04)
    program = torch.export.load(io.BytesIO(export_program(trainer.task, model, {}))).module()
    assert program(torch.tensor(np.column_stack(features)).float())[:, 2].tolist() == pytest.approx(high, abs=1e-3)


def test_first_model_is_corrected_by_its_own_coverage(tmp_path):
    trainer = Trainer(TRAINING, make(write_noise(tmp_path / "t.csv", 1000), **OPTIONS, held_out=0.9))
    model = train(trainer, 1)
    metrics = trainer.evaluate(model)
    assert metrics.own["share in range"] < 0.74
    assert trainer.evaluate(recalibrate(model, metrics)).own["share in range"] == pytest.approx(0.8, abs=0.05)
    assert recalibrate(model, None) is model


def test_no_coverage_exceeds_the_norm_limit():
    reports = {}
    for site, metrics in enumerate((None, None, Metrics(0, 1, 100, own={"share in range": 0.0}))):
        module = IntervalCalibration()
        module.step(None)
        before = module.running_mean.clone()
        module.step(metrics)
        reports[str(site)] = SiteReport(100, metrics, Norms(1.0, float((module.running_mean - before).norm())))
    assert role_by_name(CALIBRATION_TENSOR) == "statistic"
    assert not limited_sites(reports, Aggregation())


@pytest.mark.parametrize("is_private", [False, True])
def test_site_that_reports_no_coverage_leaves_the_factor(tmp_path, is_private):
    task = make(write(tmp_path / "t.csv", 600 if is_private else 20), calibrate=True, range=[0, 5000])
    trainer = points.trainer(tmp_path, task) if is_private else Trainer(TRAINING, task)
    assert parse_model(train(trainer, 2), trainer.layout)[CALIBRATION_TENSOR][0] == 0


def test_initial_model_gains_a_factor_but_never_loses_one(tmp_path):
    table = write(tmp_path / "t.csv", 100)
    plain, trainer = Trainer(TRAINING, make(table)), Trainer(TRAINING, make(table, calibrate=True))
    old, calibrated = train(plain, 1), train(trainer, 2)
    assert recalibrate(old, plain.evaluate(old)) is old
    assert trainer.evaluate(trainer.initial_model(old)).own["R2"] == plain.evaluate(old).own["R2"]
    assert trainer.evaluate(trainer.initial_model(calibrated)) == trainer.evaluate(calibrated)
    with pytest.raises(OperatorError, match=r"task\.options\.calibrate"):
        plain.initial_model(calibrated)


def test_interval_is_never_narrowed_without_an_evaluation(tmp_path):
    trainer = Trainer(TRAINING, make(write(tmp_path / "t.csv", 100), calibrate=True))
    model = train(trainer, 1)
    assert recalibrate(model, Metrics(0, 1, 1000, own={"share in range": 0.84})) == model
