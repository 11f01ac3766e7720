"""A site's sums, compared with plain sums over the leaves that ``TreeModel`` finds."""

import dataclasses
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.trees.forest import LEAVES
from appliance.aggregation.trees.growth import grow
from appliance.aggregation.trees.queries import round_query
from appliance.protocol.tree_settings import MAX_DEPTH, TreeSettings
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.task import RegressionTask, TabularTask
from appliance.trainer.task import Samples
from appliance.trainer.trees.histograms import HistogramBuilder
from appliance.trainer.trees.model import TreeModel
from appliance.trainer.trees.score_cache import ScoredRows
from appliance.trainer.trees.site_sums import SiteSums
from appliance.trainer.trees.trainer import TreeNetwork

ROWS = 600


@pytest.fixture(scope="module", params=[0, 2, 6], ids=["regression", "binary", "many"])
def trained(request):
    """A task, its options, and the base models of its first rounds."""
    classes = request.param
    rng = np.random.default_rng(0)
    features = rng.normal(size=(ROWS, 3)).astype(np.float32)
    features[::7, 1] = np.nan
    features[:, 2] = rng.integers(5, size=ROWS)

    settings = {"label": "y", "model": "trees", "numbers": ["a", "b"], "categories": {"c": 8}}
    if classes:
        settings["classes"] = [*range(classes)]
        targets = rng.integers(classes, size=ROWS)
    else:
        targets = rng.random(ROWS, np.float32)
    options = parse_options(settings)
    samples = Samples(features=torch.tensor(features), targets=torch.tensor(targets))
    task_class = TabularTask if classes else RegressionTask
    task = task_class(options, samples, samples, shard=0)

    pooled = ColumnSums.from_table(task.table).pooled_statistics()
    forest = dataclasses.replace(TreeNetwork(options).empty, pooled=pooled)
    site = SiteSums(task, options)
    models = []
    for _ in range(10):
        models.append(TreeModel(forest, options))
        sums, _ = site.compute(models[-1], Mock())
        forest = grow(forest, sums, ROWS, TreeSettings(), {})
    return task, options, models


@pytest.mark.slow
@pytest.mark.parametrize("many_rows", [0, ROWS + 1], ids=["subtraction", "one-pass"])
def test_histograms_by_either_method_equal_plain_sums(trained, many_rows, monkeypatch):
    monkeypatch.setattr("appliance.trainer.trees.histograms._MANY_ROWS", many_rows)
    task, _, models = trained
    model = models[-1]
    bins = model.bins(task.training.features).numpy()
    leaves = model.leaves(torch.from_numpy(bins), range(len(model.forest.columns))).numpy()
    values = np.random.default_rng(0).normal(size=(2, model.forest.outputs, ROWS))
    builder = HistogramBuilder(bins.T.copy(), values[0] + 1j * values[1])

    for query in round_query(model.forest).histograms:
        is_in_cell = np.zeros((ROWS, query.shape[-1]))
        for feature, cells in zip(query.features, query.cells, strict=True):
            is_in_cell[np.arange(ROWS), cells[bins[:, feature]]] = 1
        depth = int(query.nodes[0]).bit_length() - 1
        nodes = (leaves[:, query.tree] + LEAVES) >> (MAX_DEPTH - depth)
        is_at_node = nodes == query.nodes[:, None]

        expected = (values[:, query.outputs, None] * is_at_node) @ is_in_cell
        np.testing.assert_allclose(builder.build(model.forest, query), expected, atol=1e-9)


@pytest.mark.parametrize("round_", [0, 1, 9])
def test_sums_in_small_chunks_are_the_same_with_a_heartbeat_for_each(trained, round_, monkeypatch):
    task, options, models = trained
    expected = SiteSums(task, options).compute(models[round_], Mock())

    monkeypatch.setattr("appliance.trainer.trees.site_sums._MAX_CHUNK_ROWS", 250)
    heartbeat = Mock()
    actual = SiteSums(task, options).compute(models[round_], heartbeat)

    np.testing.assert_allclose(actual, expected, atol=1e-5)
    assert heartbeat.call_count >= 3


def test_cached_scores_after_an_interrupted_pass_equal_the_models(trained):
    task, _, models = trained
    features = task.training.features
    cache = ScoredRows(features, chunk_rows=250)
    cache.scores(models[5], Mock())
    with pytest.raises(InterruptedError):
        cache.scores(models[9], Mock(side_effect=[None, InterruptedError]))

    for model in (models[7], models[2], models[0], models[9]):
        expected = model.scores(model.bins(features), range(model.forest.finished_trees))
        torch.testing.assert_close(cache.scores(model, Mock()), expected)
