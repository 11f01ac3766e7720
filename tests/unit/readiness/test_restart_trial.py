"""``check`` names a script's device, and starts the script a second time."""

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.readiness import restart_trial
from tests.ports import free_ports

pytestmark = pytest.mark.slow

SCRIPT = """\
import os, time
import numpy as np
from p2pfl_node import Site

is_restarted = os.path.exists("state")
for work in Site().work(initial={"w": np.ones(4, "float32")}):
    if work.epochs:
        open("state", "w").close()
        print("round", work.study_round, work.weights["w"][0], is_restarted)
        %s
    work.submit({"w": work.weights["w"] / 2}, samples=150, metrics={"loss": 1.0})
"""
PRUNING = """\
import torch
from p2pfl_node import federate

model = torch.nn.Linear(1, 1)
model.register_buffer("mask", torch.ones(2))
for epoch in federate(model, train_samples=150, epochs=3):
    model.mask[0] = 0
    model.weight.data += 1
"""
FORGETFUL = """\
import torch
from p2pfl_node import federate

class Counter:
    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = str(state["count"])

model = torch.nn.Linear(1, 1)
counter = Counter()
counter.count = 0
for epoch in federate(model, train_samples=150, keep=[counter], epochs=3):
    model.weight.data += 1
    counter.count += 1
"""


def invoke(config, *arguments):
    return CliRunner().invoke(main, arguments, env={"P2PFL_CONFIG": str(config)})


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = create_cluster(tmp_path / "c", ClusterPlan(nodes=3, base_port=free_ports(23)))[0]

    def run(script):
        (tmp_path / "source").mkdir()
        (tmp_path / "source" / "train.py").write_text(script)
        drafted = invoke(config, "study", "new", "mine", "--bundle", "source", "--task", "train.py")
        assert drafted.exit_code == 0, drafted.output
        return invoke(config, "check", "mine.toml")

    return run


def test_second_process_trains_round_2_from_a_model_that_is_new_to_it(check):
    result = check(SCRIPT % "pass")
    assert result.exit_code == 0, result.output
    assert [line for line in result.stderr.splitlines() if line.startswith("round ")] == [
        "round 1 1.0 False",
        "round 2 0.75 True",
    ]
    assert "peak memory" in result.stdout


def test_mask_that_round_1_has_set_is_still_a_mask_after_the_restart(check):
    result = check(PRUNING)
    assert result.exit_code == 0, result.output


def test_long_second_round_is_cut_short(check, monkeypatch):
    monkeypatch.setattr(restart_trial, "TRIAL_S", 0.1)
    assert check(SCRIPT % "time.sleep(1000 * is_restarted)").exit_code == 0


def test_state_that_breaks_training_after_a_restart_fails(check):
    result = check(FORGETFUL)
    assert result.exit_code != 0
    assert "after a restart" in " ".join(result.output.split())
