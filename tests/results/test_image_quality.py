"""A floor for a computed last layer, with one class at each site."""

import csv
from pathlib import Path

import pytest

from appliance.drafting.from_images import ImageChoices, draft_from_images
from appliance.drafting.study_text import Target
from appliance.protocol.settings import Data
from appliance.simulation import workers
from appliance.simulation.simulation import Simulation
from appliance.study_setup.study_file import load_study
from appliance.trainer.images.predict import predict_images
from tests.unit.trainer.images.digit_images import write_digits, write_weights

DIGITS = "13589"
FLOOR = 0.9


@pytest.mark.release
@pytest.mark.slow
def test_frozen_backbone_reaches_its_floor(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(workers, "count_workers", lambda *_, **__: 0)
    sites = [Data("images", write_digits(tmp_path / digit, {digit: range(0, 170, 2)})) for digit in DIGITS]
    test = write_digits(tmp_path / "test", dict.fromkeys(DIGITS, range(1, 170, 2)))
    weights = write_weights(Path("weights.safetensors"), "resnet18")
    choices = ImageChoices(weights=weights, size=32, freeze=True, compute_last_layer=True)
    Path("s.toml").write_text(draft_from_images("s", sites, choices, tmp_path, Target("images", len(sites))).text)
    study = load_study(Path("s.toml"))

    simulation = Simulation(study, sites, tmp_path / "cache", tmp_path)
    *_, validation = simulation.run(study.rounds.last, study.aggregation)
    predict_images(study, simulation.best_model, test, Path("predictions.csv"), code_dir=tmp_path)
    with Path("predictions.csv").open() as file:
        is_correct = [row["label"] == row["predicted"] for row in csv.DictReader(file)]

    assert sum(is_correct) / len(is_correct) > FLOOR
    assert validation.loss < 0.45
