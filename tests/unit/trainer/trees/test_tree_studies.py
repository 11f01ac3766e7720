"""Studies with trees, through the simulation's encoding and rules. The noise is seeded."""

import io
from threading import Event

import lightgbm
import numpy as np
import pandas as pd
import pytest
import safetensors.numpy
import torch
from msgspec.structs import replace

from appliance.aggregation.count_rounding import update_weight
from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.strategies.tree_boosting import TreeBoosting
from appliance.aggregation.trees.forest import parse_forest
from appliance.aggregation.trees.lightgbm_text import to_lightgbm
from appliance.aggregation.trees.queries import round_query
from appliance.common.errors import OperatorError
from appliance.federation.secagg.encoding import LocalResult
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.simulation.secure_sum import SiteBehavior
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.export.program import export_program
from appliance.trainer.trees.model import load_model
from appliance.trainer.trees.site_sums import SiteSums
from tests.unit.trainer.trees.tree_studies_helpers import (
    make_trainer,
    seeded,  # noqa: F401 - a fixture
    simulate,
)

pytestmark = pytest.mark.slow
LABELS = {"binary": {"classes": [0, 1]}, "many": {"classes": [*range(6)]}, "amount": {}}


@pytest.fixture
def sites(tmp_path):
    """Three uneven sites with their own products, and last a table of new rows of the second."""
    rng, tables = np.random.default_rng(0), []
    for number, (owner, rows) in enumerate([(0, 1500), (1, 900), (2, 100), (1, 3000)]):
        x, kind = np.where(rng.random(rows) < 0.2, np.nan, rng.normal(size=rows)), rng.integers(2, size=rows)
        level = np.where(np.isnan(x), 2, x > 0)
        columns = {"x": x, "noise": rng.lognormal(size=rows), "product": [f"p{owner}{each}" for each in kind]}
        labels = {"binary": kind ^ (rng.random(rows) < 0.1), "many": 2 * level + kind, "chance": rng.normal(size=rows)}
        tables.append(Data("table", tmp_path / f"{number}.csv"))
        amount = 5e4 + 1e3 * (3 * level + 4 * kind + (1 + kind) * rng.normal(size=rows))
        pd.DataFrame(columns | labels).assign(amount=amount).to_csv(tables[-1].path, index=False)
    return tables


def make_study(label, **changes):
    options = {"label": label, "model": "trees", "numbers": ["x", "noise"], "categories": {"product": ["p00", "p01"]}}
    task = TaskSettings("tabular", options=options | {"unlisted_buckets": 1024} | LABELS.get(label, {}) | changes)
    rounds = Rounds(last=30, patience=15, watch="loss" if LABELS.get(label) else "R2")
    return Study("s", task=task, rounds=rounds, privacy=Privacy("sum", site_metrics="shared"))


def send(trainer, model):
    return safetensors.numpy.load(trainer.train(model, stop=Event()).weights)


@pytest.mark.ci_cases("binary")
@pytest.mark.parametrize("label", LABELS)
def test_trees_learn_other_sites_values_and_exports_agree(label, sites):
    study = make_study(label)
    simulation, tester = simulate(study, sites), make_trainer(study, sites[3])
    assert not simulation.events.rollbacks
    assert not simulation.events.limited
    task, model = tester.task, load_model(tester.options, simulation.best_model)
    rows, targets = task.training.features, task.training.targets
    answers = task.answers(model(rows))
    if task.classes:
        assert (answers.argmax(1) == targets).float().mean() > 0.88
        expected = answers.softmax(1)[:, -model.forest.outputs :].squeeze(1)
    else:
        assert (answers[:, 0] - targets).square().mean().sqrt() < 1.1 * 1581  # the noise's RMS
        assert 0.75 < ((answers[:, 1] <= targets) & (targets <= answers[:, 2])).float().mean() < 0.85
        expected = answers[:, 0]
    assert model.forest.importance()[2] > 2 * model.forest.importance()[1]

    booster = lightgbm.Booster(model_str=to_lightgbm(model.forest, ["a b", "a:b", "größe\n"], {}).decode())
    np.testing.assert_allclose(booster.predict(rows.numpy()), expected, rtol=1e-5, atol=1e-6)
    contributions = booster.predict(rows[:9].numpy(), pred_contrib=True).reshape(9, -1, 4).sum(2).squeeze()
    np.testing.assert_allclose(contributions, booster.predict(rows[:9].numpy(), raw_score=True))
    assert len(booster.dump_model()["tree_info"]) == booster.num_trees()
    program = export_program(task, simulation.best_model, {}, load=lambda _: model)
    torch.testing.assert_close(torch.export.load(io.BytesIO(program)).module()(rows), answers)


@pytest.mark.release
@pytest.mark.parametrize("label", ["many", "amount"])
def test_small_site_sees_gain_over_its_own_trees_without_lightgbm(label, sites, monkeypatch):
    monkeypatch.setattr("appliance.trainer.tabular.boosting.is_available", lambda: False)
    gain, _ = simulate(make_study(label), sites).gains()[2]
    assert gain.together.loss < gain.alone.loss


@pytest.mark.ci_cases("1-changes1")
@pytest.mark.parametrize("changes", [{"numbers": []}, {"categories": {}}])
@pytest.mark.parametrize("rounds", [1, 5])
def test_program_is_exported_with_one_kind_of_column_and_before_any_tree(changes, rounds, sites):
    study = make_study("binary", **changes)
    content, trainer = simulate(study, sites, rounds).last_model, make_trainer(study, sites[0])
    model, rows = load_model(trainer.options, content), trainer.task.held_out.features
    program = export_program(trainer.task, content, {}, load=lambda _: model)
    torch.testing.assert_close(torch.export.load(io.BytesIO(program)).module()(rows), trainer.task.answers(model(rows)))


@pytest.mark.parametrize("distribution", ["normal", "lognormal", "uniform"])
def test_interval_of_the_first_trees_is_calibrated(distribution, sites):
    draw = getattr(np.random.default_rng(0), distribution)
    for site in sites:
        pd.read_csv(site.path).assign(chance=lambda table: draw(size=len(table))).to_csv(site.path, index=False)
    simulation = simulate(make_study("chance"), sites, 4)
    assert simulation.evaluate(simulation.last_model).own["share in range"] == pytest.approx(0.8, abs=0.05)


@pytest.mark.release
def test_class_weights_shift_probabilities_in_table_without_numbers(sites):
    study = replace(
        make_study("binary", numbers=[], class_weights=[1, 9]), privacy=Privacy("sealed", trusted_sites=True)
    )
    model = load_model(parse_options(study.task.options), simulate(study, sites).last_model)
    assert model(torch.tensor([[1.0], [2.0]])).softmax(1)[:, 1].tolist() == pytest.approx([0.5, 0.988], abs=0.08)


@pytest.mark.parametrize("label", ["binary", "amount"])
@pytest.mark.parametrize("rounds", [0, 4])
def test_every_sum_has_fresh_share_of_noise(label, rounds, sites):
    study = replace(make_study(label), privacy=Privacy("sum"))
    simulation, trainer = simulate(study, sites, 4), make_trainer(study, sites[0])
    model, trainer.min_updates = simulation.last_model if rounds else simulation.initial_model, 4
    difference = (send(trainer, model)["sums"] - send(trainer, model)["sums"]) * update_weight(study, trainer.samples)
    _, sizes = SiteSums(trainer.task, trainer.options).compute(load_model(trainer.options, model), lambda: None)
    assert sizes.min() >= 0.25
    assert difference.all()
    assert (difference / sizes).var() / 2 == pytest.approx(1 / 4, rel=0.1)


def test_late_site_gets_bins_and_cached_scores_follow_rollbacks(sites):
    study = make_study("binary", numbers=[])
    trainers, tester = [make_trainer(study, site) for site in sites[:2]], make_trainer(study, sites[3])
    models, rows = [tester.initial_model()], tester.task.held_out.features
    for round_ in range(24):
        strategy = TreeBoosting(parse_forest(models[-1]), study)
        for trainer in trainers[: 1 if round_ < 5 else 2]:
            strategy.add(send(trainer, models[-1]), trainer.samples)
        models.append(serialize_arrays(strategy.result()))
    assert tester.evaluate(models[-1]).accuracy > 0.85
    for model in (models[index] for index in (20, 24, 12, 4, 0, 5)):
        torch.testing.assert_close(tester.network.load(model)(rows), load_model(tester.options, model)(rows))
    early, late = (load_model(tester.options, models[index]) for index in (5, 24))
    assert torch.equal(*(each.scores(each.bins(rows), range(early.forest.finished_trees)) for each in (early, late)))


def test_large_table_samples_rows_for_splits_but_not_for_leaves(sites, monkeypatch):
    study = make_study("amount")
    trainer = make_trainer(study, sites[0])
    model = load_model(trainer.options, simulate(study, sites, 4).last_model)
    monkeypatch.setattr("appliance.trainer.trees.site_sums._SPLIT_ROWS", 700)
    monkeypatch.setattr("appliance.trainer.trees.site_sums._MAX_CHUNK_ROWS", 100)
    sums = round_query(model.forest).split(SiteSums(trainer.task, trainer.options).compute(model, lambda: None)[0])
    assert (sums.leaves[:, -1].sum(1) == trainer.samples).all()
    assert sum(root[1].sum() for root in sums.histograms[-3:]) == model.forest.features * trainer.samples


def test_impossible_sum_costs_one_round(sites):
    class Faulty(SiteBehavior):
        def result(self, site, plan, base, result):
            if (site, plan.round) != ("site1", 8):
                return result
            sums = safetensors.numpy.load(result.weights)["sums"] * 1e9
            return LocalResult(serialize_arrays({"sums": sums}), result.samples, result.statistics)

    simulation = simulate(make_study("binary"), sites, 10, Faulty())
    assert len(simulation.events.rollbacks) == 1
    assert simulation.evaluate(simulation.last_model).accuracy > 0.85


@pytest.mark.release
def test_study_without_signal_stops_early(sites):
    simulation = simulate(make_study("chance"), sites, 100)
    assert not simulation.events.pause
    assert 4 <= simulation.events.best_round < simulation.trained_rounds[-1] < 40


@pytest.mark.release
@pytest.mark.parametrize("privacy", [Privacy("sum"), Privacy("sum", site_metrics="shared")])
def test_overfitting_a_heavy_tail_causes_no_rollback(privacy, sites):
    rng = np.random.default_rng(0)
    for site in sites:
        table = pd.read_csv(site.path)
        table.assign(chance=rng.lognormal(0.3 * table.x.fillna(0), 2)).to_csv(site.path, index=False)
    simulation = simulate(replace(make_study("chance"), privacy=privacy), sites, 25)
    assert not simulation.events.rollbacks


def test_initial_model_must_be_matching_trees_with_room(sites):
    study = make_study("binary")
    model, trainer = simulate(study, sites, 4).last_model, make_trainer(study, sites[0])
    assert trainer.evaluate(trainer.initial_model(model)) == trainer.evaluate(model)
    for other in (
        make_study("many"),
        make_study("binary", unlisted_buckets=8),
        replace(study, rounds=Rounds(last=9999)),
    ):
        with pytest.raises(OperatorError):
            make_trainer(other, sites[0]).initial_model(model)
    with pytest.raises(OperatorError):
        trainer.initial_model(serialize_arrays({"weight": np.ones(2, np.float32)}))
