"""``simulate SCRIPT --epsilon``."""

import json
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.study_setup.study_file import load_study

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

EXAMPLE = Path(__file__).parents[3] / "examples" / "private_pytorch.py"


def test_simulation_shows_the_spent_epsilon_each_sites_results_and_the_same_study(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    shutil.copy(EXAMPLE, "train.py")
    Path("a").mkdir()
    for name, rows in (("train", 100), ("val", 30)):
        np.savez(f"a/{name}.npz", images=np.zeros((rows, 28, 28), "u1"), labels=np.arange(rows) % 10)

    command = "simulate train.py --data a --epsilon 3 --batch-size 64 --json -- --epochs 2"
    result = CliRunner().invoke(main, command.split(), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert 2.5 < report["epsilon"] <= 3
    assert [site["global"]["samples"] for site in report["sites"]] == [30]

    _, *words = shlex.split(result.stderr.splitlines()[-1])
    assert CliRunner().invoke(main, words[words.index("study") :]).exit_code == 0
    study = load_study(Path("train.toml"))
    assert (study.is_private_script, study.privacy.epsilon, study.rounds.last) == (True, 3, 2)


WARMED_UP = """
import torch

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
model(torch.ones(1)).backward()
optimizer.step()
optimizer.zero_grad()

from p2pfl_node import federate, train_private

rows = [(torch.ones(1), torch.ones(1))] * 100
for _ in federate(model, train_samples=100, keep=[optimizer], epochs=1):
    train_private(model, optimizer, rows, torch.nn.functional.mse_loss, batch_size=64)
"""


def test_warm_up_that_leaves_no_gradient_or_state_is_refused(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    Path("train.py").write_text(WARMED_UP)
    Path("a").mkdir()
    Path("a/rows.txt").write_text("1")

    command = "simulate train.py --data a --epsilon 3 --batch-size 64 --rounds 1"
    result = CliRunner().invoke(main, command.split())
    assert result.exit_code != 0
    assert "trained before the loop" in result.output
