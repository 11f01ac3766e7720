"""A notebook drafts and simulates a script's study."""

from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.sdk.node import Node
from appliance.study_setup.study_file import load_study
from tests.ports import free_ports

pytestmark = pytest.mark.slow

SCRIPT = """\
import sys
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(2, "f4")}):
    work.submit({"w": work.weights["w"] + 1}, samples=2000, metrics={"loss": float(sys.argv[2])})
"""


@pytest.fixture
def node(tmp_path, monkeypatch):
    config, *_ = create_cluster(tmp_path / "cluster", ClusterPlan(nodes=3, base_port=free_ports(9)))
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)
    return Node(config)


def test_drafted_script_keeps_its_arguments_in_a_copy_and_in_a_simulation(node):
    path = node.draft("scans", Path("code/train.py"), ["--loss", 0.25], rounds=1, yes=True)
    assert load_study(path).task.options["arguments"] == ["--loss", "0.25"]

    copy = node.draft("again", from_=path, yes=True)
    assert load_study(copy).task.options["arguments"] == ["--loss", "0.25"]

    results = node.simulate(path, sites=3)
    assert results["curves"]["mean"]["1"]["loss"] == pytest.approx(0.25)


@pytest.mark.release
def test_script_is_simulated_without_a_study_file(node):
    results = node.simulate("code/train.py", ["--loss", 0.5], rounds=1)
    assert len(results["sites"]) == 3
    assert results["curves"]["mean"]["1"]["loss"] == pytest.approx(0.5)


def test_arguments_in_one_string_are_rejected(node):
    with pytest.raises(OperatorError, match="arguments"):
        node.draft("scans", "code/train.py", "--loss 0.25")
