"""``simulate`` with a site whose training takes no step."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main

pytestmark = pytest.mark.slow

SCRIPT = """\
import os, pathlib
import numpy as np
from p2pfl_node import OperatorError, Site

data = pathlib.Path(os.environ["P2PFL_DATA"])
step, failures = map(int, (data / "plan").read_text().split())
for work in Site().work(initial={"w": np.zeros(2)}):
    w = work.weights["w"]
    if work.epochs and failures:
        failures -= 1
        print("attempt without a step", flush=True)
        work.fail(OperatorError("it has no batch", kind="no-step", remedy="lower the batch size"))
        continue
    work.submit({"w": w + step}, samples=2000, metrics={"loss": float(w[0])}, validation_samples=100)
"""


def simulate(**plans):
    """Each site has its step, and the number of attempts in which it takes none."""
    Path("train.py").write_text(SCRIPT)
    for name, (step, failures) in plans.items():
        Path(name).mkdir()
        Path(name, "plan").write_text(f"{step} {failures}")
    sites = [f"--data={name}" for name in plans]
    return CliRunner().invoke(main, ["simulate", "train.py", *sites, "--rounds=2", "--json"], catch_exceptions=False)


def last_weight(result):
    (curve,) = json.loads(result.stdout)["curves"].values()
    return curve["2"]["loss"]


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)


def test_model_is_the_mean_of_the_sites_that_stepped():
    result = simulate(a=(6, 1), b=(1, 0), c=(2, 0), d=(3, 0))
    assert last_weight(result) == pytest.approx(2 + 3)
    assert "lower the batch size" in " ".join(result.stderr.split())


def test_needed_site_trains_again_without_an_alarm():
    result = simulate(a=(6, 2), b=(1, 0), c=(2, 0))
    assert last_weight(result) == pytest.approx(3 + 3)
    assert "batch size" not in result.output


def test_needed_site_that_never_steps_ends_the_run_with_its_cause():
    result = simulate(a=(6, 9), b=(1, 0), c=(2, 0))
    assert result.exit_code == 1
    assert result.stderr.count("attempt without a step") == 3
    assert "lower the batch size" in " ".join(result.stderr.split())
