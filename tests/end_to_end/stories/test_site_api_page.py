"""The examples in docs/reference/training-programs.md and docs/reference/site-api.md work as written."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from appliance.aggregation.counts import Counts
from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkKind, WorkOrder
from tests.unit.site.server import Node

PROGRAMS = Path(__file__).parents[3] / "docs/reference/training-programs.md"
REFERENCE = Path(__file__).parents[3] / "docs/reference/site-api.md"
WEIGHTS = {"weight": np.ones((3, 4), np.float32)}
EXISTING_SCRIPT = """
import numpy

class Model(dict):
    load_state_dict, state_dict = dict.update, dict.copy

model, my_rows = Model(weight=numpy.zeros((3, 4), numpy.float32)), range(600)

def evaluate(model):
    return {"loss": model["weight"].mean(), "accuracy": 0.9}

def train(model, epochs):
    model["weight"] = model["weight"] + epochs
"""


def _block(page: Path, heading: str, language: str) -> str:
    section = page.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    match = re.search(rf"^```{language}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    assert match is not None
    return match[1]


def _order(node: Node, kind: WorkKind, round_: int) -> WorkOrder:
    base = None if kind == "first" else node.models.put(safetensors.numpy.save(WEIGHTS))
    return WorkOrder(kind, round_, base, Study(name="digits", privacy=Privacy(site_metrics="shared")))


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    return {**os.environ, "P2PFL_SITE": str(tmp_path / "site" / "site.sock")}


@pytest.mark.skipif(not (shutil.which("curl") and shutil.which("jq")), reason="curl or jq is not installed")
def test_curl_example_submits_update(tmp_path: Path, environment: dict[str, str]) -> None:
    with Node(tmp_path) as node:
        assignment = node.assign(_order(node, "train", 7))
        result = subprocess.run(
            ["bash", "-euc", _block(REFERENCE, "Example with curl", "sh")],
            env=environment,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert (result.returncode, result.stderr) == (0, ""), result.stderr
        assert result.stdout == '{"warnings":[]}{"ending":""}'
        done = node.wait_for_result(assignment)
        assert done is not None
        assert (done.samples, Counts.none(0).decode_like(done.counts).right) == (600, 135)


def test_python_example_handles_every_work_kind(tmp_path: Path, environment: dict[str, str]) -> None:
    """One script handles the initial model, the statistics round, training and the final evaluation."""
    submitted: dict[WorkKind, dict[str, float]] = {}
    with Node(tmp_path) as node:
        script = subprocess.Popen(
            [sys.executable, "-c", EXISTING_SCRIPT + _block(PROGRAMS, "The loop of Site.work", "python")],
            env=environment,
        )
        kinds: tuple[WorkKind, ...] = ("first", "describe", "train", "judge")
        try:
            for round_, kind in enumerate(kinds):
                done = node.wait_for_result(node.assign(_order(node, kind, round_)))
                assert done is not None
                tensors = safetensors.numpy.load(node.updates.weights.require(done.digest, "the update"))
                submitted[kind] = {name: float(tensor.max()) for name, tensor in tensors.items()}
        finally:
            script.kill()
            script.wait()
    assert submitted == {"first": {"weight": 0.0}, "describe": {}, "train": {"weight": 2.0}, "judge": {}}
