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
from appliance.trainer.confinement.launch import has_landlock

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

    data = "--data a/train.npz --held-out a/val.npz --privacy-unit index"
    command = f"simulate train.py {data} --epsilon 3 --batch-size 64 --json -- --epochs 2"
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

for _ in federate(model, keep=[optimizer], epochs=1):
    train_private(model, optimizer, lambda _: [], torch.nn.functional.mse_loss, batch_size=64)
"""


BUFFER_OF_EXTREMES = """
import numpy as np

highest = np.load({path})["x"].max()
"""
VOCABULARY = """
import torch
from p2pfl_node import federate, train_private

model = torch.nn.Embedding(200, 2)
optimizer = torch.optim.SGD(model.parameters())
words = {{}}

def make_samples(records):
    yield torch.tensor(words.setdefault(records["x"].item(), len(words))), 0

def evaluate(units):  # it would fill the vocabulary before the probe
    words.update({{x: x for x in range(100)}})
    return {{"loss": len(units)}}

for _ in federate(model, evaluate, keep=[optimizer], epochs=1):
    train_private(model, optimizer, make_samples, torch.nn.functional.cross_entropy, batch_size=64)
"""
LOSS_OF = """
import torch
from p2pfl_node import federate, train_private

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
highest = [1.0]

def make_samples(records):
    yield torch.ones(1), records["x"].astype("float32")

def loss_fn(outputs, target):
    LOSS

for _ in federate(model, keep=[optimizer], epochs=1):
    train_private(model, optimizer, make_samples, loss_fn, batch_size=64)
"""
RUNNING_MAXIMUM = """assert target.item() % 5, "an invalid label"
    highest[0] = max(highest[0], target.item())
    return outputs.sum() / highest[0]"""
REFUSED = {
    "state in the loss": (LOSS_OF.replace("LOSS", RUNNING_MAXIMUM), "forward or loss"),
    "no gradient": (LOSS_OF.replace("LOSS", "return torch.nn.functional.cross_entropy(outputs, target)"), "is 0"),
    "warm-up that leaves no gradient or state": (WARMED_UP, "trained before the loop"),
    "variable": ("import os\nos.environ['P2PFL_DATA']", "upgrade-a-script"),
    "absolute path": (BUFFER_OF_EXTREMES, "upgrade-a-script"),
    "vocabulary": (VOCABULARY, "earlier units"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_script_that_learns_outside_the_call_is_refused(tmp_path, monkeypatch, case):
    pytest.importorskip("torch")
    if case == "absolute path" and not has_landlock():
        pytest.skip("needs Landlock")
    code, cause = REFUSED[case]
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    np.savez("a.npz", x=np.arange(100))
    Path("train.py").write_text(code.format(path=repr(str(tmp_path / "a.npz"))))

    command = "simulate train.py --data a.npz --privacy-unit index --epsilon 3 --batch-size 64 --rounds 1"
    result = CliRunner().invoke(main, command.split())
    assert result.exit_code != 0
    assert cause in " ".join(result.output.split())
