"""The benchmark of scripts: its figures, its division of the data, and the reuse of finished runs."""

from pathlib import Path

import pytest
import torch

from bench.scripts import commands, datasets, figures


def site(samples: int, alone: float | None, together: float) -> dict:
    result = {"global": {"samples": samples, "loss": together}, "alone": None, "personalized": None}
    if alone is not None:
        result["alone"] = {"samples": samples, "loss": alone}
    return result


def test_summary_weights_sites_by_samples_and_pairs_seeds_with_pooled_runs() -> None:
    runs = [[site(30, None, 1.0), site(10, None, 3.0)], [site(30, None, 2.0), site(10, None, 2.0)]]
    baselines = [[site(30, 0.0, 0.0), site(10, 9.0, 0.0)]] * 2
    summary = figures.summarize(runs, baselines, pooled=[1.0, 1.75])
    assert summary == {"global": [1.5, 2.0], "global gap": [0.5, 0.25], "global worse": [1]}


def test_site_is_worse_than_alone_only_beyond_the_spread_of_the_seeds() -> None:
    runs = [
        [site(10, 1.0, always_worse), site(10, 1.0, noisy), site(10, 1.0, better)]
        for always_worse, noisy, better in ((1.1, 1.5, 0.5), (1.12, 0.8, 0.51), (1.11, 1.1, 0.52))
    ]
    assert figures.summarize(runs, runs, pooled=[0, 0, 0])["global worse"] == [1]


def test_finished_run_is_reused_and_failed_run_is_not(tmp_path: Path) -> None:
    def fail() -> None:
        raise SystemExit("failed")

    file = tmp_path / "runs" / "run.json"
    with pytest.raises(SystemExit):
        commands.cached(file, fail)
    assert commands.cached(file, lambda: {"loss": 1.0}) == {"loss": 1.0}
    assert commands.cached(file, fail) == {"loss": 1.0}


@pytest.mark.parametrize("divide", [datasets.label_skew, datasets.feature_shift])
def test_sites_hold_each_image_once(divide, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets, "IMAGES", 100)
    raw = tmp_path / "MNIST" / "raw"
    raw.mkdir(parents=True)
    (raw / "train-images-idx3-ubyte").write_bytes(bytes(16 + 100 * 28 * 28))
    (raw / "train-labels-idx1-ubyte").write_bytes(bytes(8) + bytes(range(10)) * 10)

    pooled = datasets.pool(divide(tmp_path))
    labels = torch.cat([pooled["train"][1], pooled["validation"][1]])
    assert labels.bincount().tolist() == [10] * 10


def test_missing_text_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="fortunes"):
        datasets.kinds_of_text(tmp_path)
