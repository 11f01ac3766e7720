"""With personalization, none of four hospitals gets worse predictions than from local-only training."""

import statistics
from pathlib import Path

import joblib

from bench.personalization import measure

SEEDS = 8


def test_personalized_model_is_no_worse_than_local_only_at_any_site(tmp_path: Path) -> None:
    losses: dict[str, list[dict[str, float]]] = {}
    with joblib.parallel_config("threading"):
        for seed in range(SEEDS):
            (tmp_path / str(seed)).mkdir()
            for site, ways in measure("hospitals", seed, tmp_path / str(seed)):
                losses.setdefault(site, []).append(ways)
    assert len(losses) == 4
    more = {site: [ways["own"] - ways["alone"] for ways in seeds] for site, seeds in losses.items()}
    for site, each in more.items():
        assert statistics.fmean(each) <= statistics.stdev(each) / SEEDS**0.5, site
    together = [ways["together"] - ways["alone"] for ways in losses["switzerland"]]
    assert statistics.fmean(together) > 0.1, "the global model alone must be poor at this site"


def test_global_model_with_inverted_labels_barely_hurts_personalized_model(tmp_path: Path) -> None:
    costs, together = list[float](), list[float]()
    with joblib.parallel_config("threading"):
        for seed in range(SEEDS):
            (tmp_path / str(seed)).mkdir()
            for _, ways in measure("hospitals", seed, tmp_path / str(seed), swapped=True):
                costs.append(ways["own"] - ways["alone"])
                together.append(ways["together"] - ways["alone"])
    assert statistics.fmean(costs) < 0.02
    assert statistics.fmean(together) > 0.5


def test_personalization_on_real_nodes_is_no_worse_than_local_only(tmp_path: Path) -> None:
    found = dict(measure("hospitals", 0, tmp_path, on_nodes=True))
    assert len(found) == 4
    for site, ways in found.items():
        assert ways.keys() == {"alone", "together", "own"}, site
        assert ways["own"] < ways["alone"] + 0.05, site
