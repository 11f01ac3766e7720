"""The commands and the examples of docs/guides/training-script.md work as written."""

import json
import shutil
import subprocess
import sys

import pytest
from safetensors.numpy import load_file

from tests.end_to_end.process.cluster import cli
from tests.end_to_end.stories.tutorials_helpers import ROOT, _blocks, _run_script

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]


def test_amended_script_keeps_its_common_scaler(tmp_path):
    for name in ("examples", "bench"):
        (tmp_path / name).symlink_to(ROOT / name)
    start, amend, _ = _blocks("guides/training-script.md")
    export = "p2pfl-node model export latest --out before.safetensors\n"

    printed = _run_script(f"{start}{export}{amend}wait\n", tmp_path, within_s=380)

    assert "it has trained 15 rounds" in printed, printed
    before = load_file(tmp_path / "demo/scaler/before.safetensors")
    after = load_file(tmp_path / "demo/scaler/heart.safetensors")
    assert after["mean"].tolist() == before["mean"].tolist()


@pytest.mark.parametrize("example", ["step_loop", "moving_average"])
def test_simulated_example_learns_the_digits_that_no_site_has_alone(tmp_path, example):
    subprocess.run([sys.executable, ROOT / "examples/digit_sites.py"], cwd=tmp_path, check=True)
    shutil.copy(ROOT / "examples" / f"{example}.py", tmp_path / "train.py")

    command = cli("simulate", "train.py", "--data=a", "--data=b", "--data=c", "--json")
    result = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, check=True)

    accuracies = [site["global"]["accuracy"] for site in json.loads(result.stdout)["sites"]]
    assert min(accuracies) > 0.85
