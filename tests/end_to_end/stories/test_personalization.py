"""The default predictions of four hospitals, compared with local-only training on test rows."""

import statistics
from pathlib import Path

import joblib
import pytest

from bench.personalization import measure

SEEDS = 8


@pytest.mark.release
def test_personalized_model_is_no_worse_than_local_only_at_any_site(tmp_path: Path) -> None:
    losses: dict[str, list[dict[str, float]]] = {}
    with joblib.parallel_config("threading"):
        for seed in range(SEEDS):
            (tmp_path / str(seed)).mkdir()
            for site, by_method in measure("hospitals", seed, tmp_path / str(seed)):
                losses.setdefault(site, []).append(by_method)
    assert len(losses) == 4
    excess_losses = {
        site: [by_method["own"] - by_method["alone"] for by_method in seeds] for site, seeds in losses.items()
    }
    for site, each in excess_losses.items():
        assert statistics.fmean(each) <= statistics.stdev(each) / SEEDS**0.5, site
    global_excess = [by_method["together"] - by_method["alone"] for by_method in losses["switzerland"]]
    assert statistics.fmean(global_excess) > 0.1, "the global model alone must be poor at this site"


@pytest.mark.release
def test_global_model_with_inverted_labels_barely_hurts_personalized_model(tmp_path: Path) -> None:
    costs, global_excess = list[float](), list[float]()
    with joblib.parallel_config("threading"):
        for seed in range(SEEDS):
            (tmp_path / str(seed)).mkdir()
            for _, by_method in measure("hospitals", seed, tmp_path / str(seed), swapped=True):
                costs.append(by_method["own"] - by_method["alone"])
                global_excess.append(by_method["together"] - by_method["alone"])
    assert statistics.fmean(costs) < 0.02
    assert statistics.fmean(global_excess) > 0.5


@pytest.mark.release
def test_personalization_on_real_nodes_is_no_worse_than_local_only(tmp_path: Path) -> None:
    losses = dict(measure("hospitals", 0, tmp_path, on_nodes=True))
    assert len(losses) == 4
    for site, by_method in losses.items():
        assert by_method.keys() == {"alone", "together", "own"}, site
        assert by_method["own"] < by_method["alone"] + 0.05, site
