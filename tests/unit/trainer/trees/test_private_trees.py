"""What private trees learn, and how they combine with the other features of trees."""

import lightgbm
import numpy as np
import pytest
from msgspec.structs import replace

from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.trees.forest import parse_forest
from appliance.aggregation.trees.lightgbm_text import to_lightgbm
from appliance.aggregation.trees.monotone_check import find_violation
from appliance.aggregation.trees.private.growth import grow_privately
from appliance.aggregation.trees.private.queries import private_query
from appliance.node.api.importance import describe_columns
from appliance.protocol.study_validation import find_study_error
from appliance.trainer.trees.model import load_model
from tests.unit.trainer.trees.private_sites import make_rows, make_study, make_trainer, train

pytestmark = pytest.mark.slow


@pytest.mark.ci_cases("3-0.8")
@pytest.mark.parametrize(("classes", "accuracy"), [(2, 0.9), (3, 0.8)])
def test_trees_learn_and_lightgbm_agrees(classes, accuracy, tmp_path):
    trainer = make_trainer(make_study(classes=classes), make_rows(5000, classes=classes), tmp_path)
    model = load_model(trainer.options, train(trainer)[-1])
    test = make_rows(1000, classes=classes, seed=1)
    assert (model(test.features).argmax(1) == test.targets).float().mean() > accuracy

    test.features[:50, 1] = np.nan
    test.features[50:69, 2] = test.features.new_tensor(range(19))
    expected = model(test.features).softmax(1)[:, -model.forest.outputs :].squeeze(1)
    booster = lightgbm.Booster(model_str=to_lightgbm(model.forest, ["x", "year", "kind"], {}).decode())
    np.testing.assert_allclose(booster.predict(test.features.numpy()), expected, atol=1e-6)


def test_curves_add_up_to_the_log_odds(tmp_path):
    rows = make_rows(5000)
    trainer = make_trainer(make_study(), rows, tmp_path)
    content = train(trainer)[-1]
    curves = {curve.column: curve for curve in describe_columns(content, trainer.options.schema, 1).curves}

    total = np.zeros(len(rows))
    for name, values in zip(("x", "year"), rows.features.numpy().T, strict=False):
        intervals = np.where(np.isnan(values), 0, 1 + np.searchsorted(curves[name].edges, values))
        total += np.take(curves[name].effects["1"], intervals)
    by_label = dict(zip(curves["kind"].labels, curves["kind"].effects["1"][1:], strict=True))
    names = {1: "a", 2: "b", 9: "(hash code 9)"}
    total += [by_label[names[code]] for code in rows.features[:, 2].tolist()]

    log_odds = load_model(trainer.options, content)(rows.features)[:, 1].numpy()
    assert np.ptp(log_odds - total) < 1e-3
    assert abs(curves["year"].effects["1"][0]) < 0.01  # no year is missing, so that has the mean effect


def test_few_rows_suffice_to_find_the_range_of_a_year(tmp_path):
    trainer = make_trainer(make_study(epsilon=0.5, last=4), make_rows(200), tmp_path)
    edges = parse_forest(train(trainer)[-1]).bins[1]
    assert ((edges > 2010) & (edges < 2020)).sum() >= 3


def test_constraint_against_the_data_holds(tmp_path):
    monotone = {"x": "decreasing", "year": "increasing"}
    forest = parse_forest(train(make_trainer(make_study(monotone=monotone), make_rows(2000), tmp_path))[-1])
    assert not find_violation(forest, monotone, ["x", "year"])
    assert find_violation(forest, {"year": "decreasing"}, ["x", "year"])


@pytest.mark.ci_cases("None-3.0", "3.0-None")
@pytest.mark.parametrize(("before", "after"), [(3.0, 3.0), (None, 3.0), (3.0, None)])
def test_initial_model_keeps_its_predictions_and_learns_a_new_value(before, after, tmp_path):
    given = train(make_trainer(make_study(epsilon=before, last=6), make_rows(3000), tmp_path))[-1]
    rows = make_rows(3000, code=12)
    trainer = make_trainer(make_study(epsilon=after, initial="study:first"), rows, tmp_path)
    models = train(trainer, given)

    losses = [trainer.evaluate(model).loss for model in (given, *models)]
    assert losses[0] == losses[1] == losses[2] > losses[-1] + 0.05
    assert 12 in parse_forest(models[-1]).bins[2]


@pytest.mark.parametrize("magnitude", [0, 1e-30, 1, 1e4, 1e45])
def test_any_totals_give_a_valid_model(magnitude, tmp_path):
    study = make_study(monotone={"x": "increasing"})
    initial = make_trainer(study, make_rows(50), tmp_path).initial_model()
    for seed in range(10):
        rng = np.random.default_rng(seed)
        forest = parse_forest(initial)
        for _ in range(5):
            totals = magnitude * rng.standard_cauchy(private_query(forest).size)
            grown = grow_privately(forest, totals, 10**seed, study)
            forest = parse_forest(serialize_arrays(grown.to_arrays()))
        assert forest.finished_trees == 12


def test_private_trees_need_classes():
    study = make_study()
    assert not find_study_error(study)

    regression = replace(study.task, options=study.task.options | {"classes": []})
    assert find_study_error(replace(study, task=regression)).startswith("privacy.epsilon:")
