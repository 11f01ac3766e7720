"""Four hospitals learn together, and none of them gets worse forecasts than from a model of its own."""

import statistics
from pathlib import Path

import joblib

from bench.personalization import measure

SEEDS = 8


def test_no_hospital_fares_worse_than_alone(tmp_path: Path) -> None:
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
    assert statistics.fmean(together) > 0.1, "the common model alone serves it badly: that is what the own part is for"


def test_a_common_model_that_takes_yes_for_no_costs_next_to_nothing(tmp_path: Path) -> None:
    costs, together = list[float](), list[float]()
    with joblib.parallel_config("threading"):
        for seed in range(SEEDS):
            (tmp_path / str(seed)).mkdir()
            for _, ways in measure("hospitals", seed, tmp_path / str(seed), swapped=True):
                costs.append(ways["own"] - ways["alone"])
                together.append(ways["together"] - ways["alone"])
    assert statistics.fmean(costs) < 0.02
    assert statistics.fmean(together) > 0.5


def test_real_nodes_answer_so_too(tmp_path: Path) -> None:
    found = dict(measure("hospitals", 0, tmp_path, on_nodes=True))
    assert len(found) == 4
    for site, ways in found.items():
        assert ways.keys() == {"alone", "together", "own"}, site
        assert ways["own"] < ways["alone"] + 0.05, site
