"""Monotone constraints hold in the predictions that a study's users get. The noise is seeded."""

from threading import Event

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.personalization.ensemble import load_personalized
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.tabular.predict import predict
from tests.unit.trainer.trees.tree_studies_helpers import make_trainer, seeded, simulate  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow
MONOTONE = {"debt": "increasing", "log_income": "decreasing"}
TARGETS = {"default": ({"classes": [0, 1]}, "default_1"), "loss": ({"range": {"min": -2}}, "loss_predicted")}


def write_table(path, seed, rows):
    """The target follows both constraints overall, but has waves that violate them. Missing debts score highest."""
    rng = np.random.default_rng(seed)
    debt = np.where(rng.random(rows) < 0.15, np.nan, rng.normal(size=rows))
    income = rng.lognormal(size=rows)
    job = rng.integers(3, size=rows)
    loss = np.nan_to_num(debt + np.sin(4 * debt), nan=4) - np.log(income) + np.sin(4 * np.log(income)) + job - 1
    loss += rng.normal(size=rows)
    table = pd.DataFrame({"debt": debt, "income": income, "job": job, "loss": loss, "default": (loss > 0).astype(int)})
    table.to_csv(path, index=False)
    return Data("table", path)


@pytest.fixture
def sites(tmp_path):
    return [write_table(tmp_path / f"{seed}.csv", seed, rows) for seed, rows in enumerate([1200, 700, 300])]


def make_study(label, monotone=MONOTONE):
    options = {"label": label, "model": "trees", "numbers": ["debt", "log_income"], "categories": {"job": 8}}
    options |= {"derived": {"log_income": {"of": "income", "transform": "log"}}, **TARGETS[label][0]}
    if monotone:
        options["trees"] = {"monotone": monotone}
    return Study("s", task=TaskSettings("tabular", options=options), rounds=Rounds(last=14), privacy=Privacy("sum"))


def worst_step(study, model, site, personalized=None):
    """Return the smallest change in the required direction, as one column of a site's rows rises."""
    rows = pd.read_csv(site.path).head(40)
    source, target = site.path.with_name("sweeps.csv"), site.path.with_name("scored.csv")
    grid = np.linspace(-4, 4, 80)
    steps = []
    for column, values, sign in (("debt", grid, 1), ("income", np.exp(grid), -1)):
        rows.loc[rows.index.repeat(len(grid))].assign(**{column: np.tile(values, len(rows))}).to_csv(
            source, index=False
        )
        predict(study.task.options, model, source, target, personalized=personalized)
        predictions = pd.read_csv(target)[TARGETS[study.task.options["label"]][1]].to_numpy().reshape(len(rows), -1)
        assert (sign * (predictions[:, -1] - predictions[:, 0])).mean() > 0.05
        steps.append((sign * np.diff(predictions)).min())
    return min(steps)


@pytest.mark.release
@pytest.mark.parametrize("label", TARGETS)
def test_global_model_keeps_constraints_and_can_be_continued(label, sites):
    study = make_study(label)
    model = simulate(study, sites, 14).last_model
    assert worst_step(study, model, sites[0]) == 0
    assert make_trainer(study, sites[0]).initial_model(model)


@pytest.mark.release
def test_model_without_constraints_is_rejected_as_initial_model_and_for_predictions(sites):
    free, constrained = make_study("default", monotone=None), make_study("default")
    model = simulate(free, sites, 14).last_model
    assert worst_step(free, model, sites[0]) < -0.02

    for study in (constrained, replace(constrained, rounds=Rounds(last=0))):
        with pytest.raises(OperatorError, match=r"^initial: "):
            make_trainer(study, sites[0]).initial_model(model)
    with pytest.raises(OperatorError, match="although the study requires it"):
        worst_step(constrained, model, sites[0])


@pytest.mark.parametrize(("has_lightgbm", "kind"), [(True, "trees"), (False, "network")])
def test_personalized_model_keeps_constraints(has_lightgbm, kind, sites, tmp_path, monkeypatch):
    monkeypatch.setattr("appliance.trainer.tabular.boosting.is_available", lambda: has_lightgbm)
    study = make_study("default")
    model = simulate(study, sites, 8).last_model

    local = LocalModel(make_trainer(study, sites[0]), study, tmp_path / "state", save_interval_s=0, clock=None)
    local.enqueue(compute_digest(model))
    local.run(Event(), fetch=lambda _: model, report=lambda _: None)
    personalized = load_personalized(tmp_path / "state", study.name, compute_digest(model))
    assert personalized.kind == kind
    assert personalized.weights.share > 0
    assert worst_step(study, model, sites[0], personalized) >= -1e-6  # the file's last decimal
