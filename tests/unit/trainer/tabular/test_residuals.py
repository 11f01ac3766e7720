"""Residuals are binned without revealing a row, and stored within their limits."""

import numpy as np
import pytest

from appliance.common.ids import compute_digest
from appliance.federation.storage.residuals import MAX_MODELS_PER_STUDY, MAX_STUDIES, ResidualStore
from appliance.protocol.model_metadata import ResidualBin, Residuals
from appliance.trainer.tabular.residuals import bin_residuals


@pytest.mark.parametrize(("rows", "count"), [(9, 0), (10, 1), (39, 3), (5000, 20)])
def test_bins_have_ten_rows_and_show_a_bias(rows, count):
    predictions = np.random.default_rng(0).normal(size=rows)
    bins = bin_residuals(predictions, 1.5 * predictions)
    assert len(bins) == count
    assert all(each.rows >= 10 and each.mean == pytest.approx(each.predicted / 2) for each in bins)
    assert [each.predicted for each in bins] == sorted(each.predicted for each in bins)


def test_a_diverged_model_has_no_bins():
    assert bin_residuals(np.array([np.inf, *range(50)]), np.zeros(51)) == ()


def test_the_store_keeps_the_latest_models_and_studies_across_a_restart(tmp_path):
    store, bins = ResidualStore(tmp_path / "residuals"), (ResidualBin(10, 1.0, 0.5, 0.1),)
    models = [compute_digest(bytes([index])) for index in range(MAX_MODELS_PER_STUDY + 1)]
    for index in range(MAX_STUDIES):
        store.add(f"s{index}", Residuals(models[0], bins))
    for model in models:
        store.add("last", Residuals(model, bins))
    store = ResidualStore(tmp_path / "residuals")
    assert (store.get("s0"), store.get("s1")) == ({}, {models[0]: bins})
    assert [*store.get("last")] == models[1:]
