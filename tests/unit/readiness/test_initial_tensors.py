"""``study new`` and ``check`` say which of a script's initial values all members get."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save

from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.readiness.initial_tensors import report_initial_tensors
from appliance.study_setup.base_model import BaseModel
from tests.ports import free_ports
from tests.unit.cli.check.command_helpers import invoke

SCRIPT = """\
import torch
from torch import nn
from p2pfl_node import federate

torch.manual_seed(0)
rows = torch.randn(150, 2, 4, 4)
model = nn.Sequential(nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3), nn.Flatten(), nn.Linear(12, 1))
model.centres = nn.Parameter(rows[:20].clone())
model.register_buffer("scale", rows.std(0))
model.register_buffer("codes", torch.arange(5))
model.register_buffer("private", rows.mean(0), persistent=False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

for _ in federate(model, lambda: {"loss": 1.0}, train_samples=150, val_samples=50):
    (model(rows).square().mean() + model.centres.square().mean()).backward()
    optimizer.step()
"""


def report(initial, changes=None, base=None):
    model = {name: np.array(values, "float32") for name, values in initial.items()}
    update = model | {name: np.array(values, "float32") for name, values in (changes or {}).items()}
    lines = report_initial_tensors(save(model), save(update), base)
    return " ".join(" ".join(lines).split())


@pytest.mark.slow
def test_check_names_custom_parameters_but_no_standard_layer_and_no_compared_buffer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = create_cluster(tmp_path / "c", ClusterPlan(nodes=3, base_port=free_ports(23)))[0]
    Path("train.py").write_text(SCRIPT)
    assert "initial weights" in invoke(config, "study", "new", "mine", "train.py").stdout

    checked = invoke(config, "check", "mine.toml")

    assert checked.exit_code == 0, checked.output
    text = " ".join(checked.stdout.split())
    assert text.endswith("including centres")
    assert "scale" not in text


def test_trained_and_unused_batch_norm_give_no_warning():
    initial = {"conv.weight": [3], "bn.running_var": [2], "aux.running_mean": [0, 0], "aux.running_var": [1, 1]}
    assert "Warning" not in report(initial, {"bn.running_var": [3]})


def test_many_unchanged_buffers_give_a_short_list():
    repeated = report({f"blocks.{index}.running_mean": [2] for index in range(100)})
    distinct = report({f"{letter}.running_mean": [2] for letter in "abcdefghij"})
    assert "unchanged: blocks.*.running_mean. " in repeated
    assert "f.running_mean and 4 more" in distinct


def test_values_of_the_studys_initial_model_are_not_this_sites():
    base = BaseModel(content=save({"old.running_mean": np.array([2], "float32")}))
    assert not report({"old.running_mean": [2]}, base=base)
    assert "unchanged: new.running_mean. " in report({"old.running_mean": [2], "new.running_mean": [2]}, base=base)
