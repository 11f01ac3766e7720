"""The recipes for GPUs give FedAvg's model on a CPU, with and without kills."""

import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl_node import declare_operators
from tests.gpu.recipe_runs import assert_fedavg_with_and_without_kills
from tests.gpu.recipes import RECIPES

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("script_directory"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning"),
]


@pytest.mark.parametrize("name", [name for name in RECIPES if name != "deepspeed"])
def test_recipe_gives_fedavg_with_and_without_kills(tmp_path_factory, notices, name):
    declare_operators()
    assert_fedavg_with_and_without_kills(tmp_path_factory, lambda: RECIPES[name]("cpu"))
    assert not notices


@pytest.mark.release
@pytest.mark.may_skip
def test_deepspeed_gives_fedavg_with_and_without_kills(tmp_path_factory, notices):
    pytest.importorskip("deepspeed", reason="make test-deepspeed runs it")
    assert_fedavg_with_and_without_kills(tmp_path_factory, lambda: RECIPES["deepspeed"]("cpu"))
    assert not notices


def test_restarts_on_the_simulated_gpu(tmp_path):
    """It needs a process of its own, because PyTorch can't remove the device."""
    tests = ["-p", "tests.gpu.simulated_gpu", "-p", "no:cacheprovider", "tests/gpu/test_restarts.py"]
    command = [sys.executable, "-m", "pytest", "--basetemp", tmp_path / "runs", *tests]
    result = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
