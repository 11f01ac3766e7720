"""Sites with three to six validation scans get a result, which plain MONAI reproduces from the export."""

import json
import re
import shlex
import tomllib

import pytest

from tests.end_to_end.stories.tutorials_helpers import ROOT, _blocks, _run_script

PROGRAMS = ROOT / ".pythons/monai/bin"
"""Has the PyTorch that the tutorial installs."""
TASK = """
import torch
from monai.metrics import compute_dice
from pipeline import build_network, load_scans, loss_function, predict

from p2pfl_node import Stored, Task


class Windows(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = build_network().model

    def forward(self, images):
        return self.model(images) if self.training else predict(self.model, images)


class Organ(Task):
    name = "organ"
    metrics = {"dice": lambda logits, labels: compute_dice(logits > 0, labels)}

    def network(self):
        return Windows()

    def loss(self, outputs, targets):
        return loss_function(outputs, targets)


def read(root, split):
    return Stored([(scan["image"], scan["label"]) for scan in load_scans(root, split)])


def make(data, options, cache):
    return Organ(read(data.path, "training"), read(data.path, "validation"))
"""
AS_TASK = {
    "src/train.py --rounds 12 --all-sites -- --lr 0.01": """--bundle src --task organ_task:make --rounds 6 --all-sites
sed -i -e 's/^batch_size = .*/batch_size = 2/' -e 's/^learning_rate = .*/learning_rate = 0.01/' organ.toml""",
    "p2pfl-node run": """cp ../../organ_task.py src
sed -i 's/^accept = .*/accept = "all"\\naccept_code = true/' hospitals/node*/node.toml
p2pfl-node run""",
}
"""Changes the tutorial to a task, at sites that would approve any other study automatically."""
RECORDS = """
p2pfl-node evidence organ --founders node0,node1,node2
p2pfl-node study result organ --json >result.json
"""


def edit_command():
    """Return a command that sets the keys which the tutorial's reader sets in an editor."""
    [block] = _blocks("tutorials/segmentation.md", "toml")
    expressions = []
    for table, values in tomllib.loads(block).items():
        for key, value in values.items():
            expressions += ["-e", f"/^{key} = /d", "-e", rf"/^\[{table}\]/a {key} = {json.dumps(value)}"]
    return shlex.join(["sed", "-i", *expressions, "organ.toml"])


@pytest.mark.release
@pytest.mark.timeout(400)
@pytest.mark.parametrize("changes", [{}, AS_TASK], ids=["script", "task"])
def test_tutorial_with_few_scans_has_the_dice_of_plain_monai(tmp_path, changes):
    if not PROGRAMS.is_dir():
        pytest.skip("needs make setup-monai")

    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "organ_task.py").write_text(TASK)
    script = f"PATH={shlex.quote(str(PROGRAMS))}:$PATH\n"
    script += "".join(_blocks("tutorials/segmentation.md"))
    script = script.replace("p2pfl-node study start", f"{edit_command()}\np2pfl-node study start")
    for old, new in changes.items():
        assert old in script
        script = script.replace(old, new)

    printed = _run_script(script + RECORDS, tmp_path, within_s=360)

    folder = tmp_path / "demo/segmentation"
    assert len(list(folder.glob("hospitals/node*/approved/*"))) == 3
    assert "verified: approved by: node0, node1, node2" in printed
    summary = json.loads((folder / "result.json").read_text())
    assert [site["rows"] for site in summary["by_site"]] == [6, 5, 3]

    [everyone] = summary["groups"]
    for hospital, result in zip(["0", "1", "2", r"\d"], [*summary["by_site"], everyone], strict=True):
        scores = [float(each) for each in re.findall(rf"(?m)^hospital{hospital}/\S+  (\S+)$", printed)]
        assert len(scores) == result["rows"]
        assert result["estimates"]["own.dice"]["value"] == pytest.approx(sum(scores) / len(scores), abs=1e-5)

    dice = everyone["estimates"]["own.dice"]
    assert dice["value"] > 0.8
    [report] = folder.glob("organ-report/*.html")
    assert dice["text"] in report.read_text()
