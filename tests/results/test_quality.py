"""Floors for the quality of trees, a network and a private model."""

import numpy as np
import pytest

from appliance.aggregation.column_counts import ColumnCounts
from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.trees import binning
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.trainer.privacy.dp_sgd import PerSampleClipper
from tests.results.quality import MODELS, measure

pytestmark = pytest.mark.timeout(600)

SPREAD = {
    "trees": {"auroc": (0.8329, 0.0017), "d2": (0.2593, 0.0029)},
    "network": {"auroc": (0.9178, 0.0013), "d2": (0.5921, 0.0082)},  # eight seeds
    "private": {"auroc": (0.9923, 0.0018), "d2": (0.6394, 0.0362)},
}
"""The mean and standard deviation over ten seeds, from ``python -m tests.results.quality``."""
DEVIATIONS = 4
"""The tests use one seed. The margin allows for a change or a machine that draws or rounds differently."""


def find_shortfalls(model, folder):
    scores = measure(model, folder)
    print(scores)
    assert np.isfinite([*scores.values()]).all()

    shortfalls = []
    for metric, (mean, deviation) in SPREAD[model].items():
        floor = mean - DEVIATIONS * deviation
        if scores[metric] < floor:
            shortfalls.append(f"{metric} is {scores[metric]:.4f}, below {floor:.4f}")
    return shortfalls


@pytest.mark.ci_cases("trees", "network")
@pytest.mark.parametrize("model", MODELS)
def test_model_reaches_its_floors(model, tmp_path):
    assert find_shortfalls(model, tmp_path) == []


def add_tenfold_noise(monkeypatch):
    normal = SecureRandom.normal
    monkeypatch.setattr(SecureRandom, "normal", lambda self, count: 10 * normal(self, count))


def lose_upper_bins(monkeypatch):
    quantile_cells = binning._quantile_cells
    monkeypatch.setattr(binning, "_quantile_cells", lambda counts: quantile_cells(counts)[:3])


def skip_standardization(monkeypatch):
    pooled_statistics = ColumnSums.pooled_statistics

    def without_scales(self):
        statistics = pooled_statistics(self)
        _, _, means, deviations = statistics
        means[:] = 0
        deviations[:] = 1
        return statistics

    monkeypatch.setattr(ColumnSums, "pooled_statistics", without_scales)


def inflate_private_scales(monkeypatch):
    """With standard deviations that are far too large, the network sees constants."""
    pooled_statistics = ColumnCounts.pooled_statistics
    factors = np.float32([[1], [1], [1], [100]])
    monkeypatch.setattr(ColumnCounts, "pooled_statistics", lambda self: factors * pooled_statistics(self))


def clip_plainly(monkeypatch):
    """Plain clipping shrinks the gradients of the rare class the most."""
    initialize = PerSampleClipper.__init__

    def initialize_plainly(self, *arguments, **keywords):
        initialize(self, *arguments, **keywords)
        self._clips_by_least_likely = False

    monkeypatch.setattr(PerSampleClipper, "__init__", initialize_plainly)


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "defect"),
    [
        ("private", inflate_private_scales),
        ("private", clip_plainly),
        ("network", skip_standardization),
        ("trees", add_tenfold_noise),
        ("trees", lose_upper_bins),
    ],
)
def test_broken_build_misses_a_floor(model, defect, tmp_path, monkeypatch):
    defect(monkeypatch)
    assert find_shortfalls(model, tmp_path)
