"""torchvision's operators are declared only if its import has failed without them."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

EXTENSION = """
library = torch.library.Library("torchvision", "FRAGMENT")
for name in ("nms", "qnms"):
    library.define(name + "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
"""
REGISTRATIONS = """
for name in ("nms", "qnms"):
    torch.library.register_fake("torchvision::" + name)(lambda *args: None)
"""
PROGRAM = """
import importlib.util, sys, torch
from p2pfl_node import declare_operators
declare_operators()
declare_operators()
assert importlib.util.find_spec("torchvision") and "torchvision" not in sys.modules
try:
    import torchvision
except RuntimeError as error:
    print(error)
print(hasattr(torch.ops.torchvision, "nms"))
"""


@pytest.mark.ci_cases("another failure")
@pytest.mark.parametrize(
    ("source", "output"),
    [
        pytest.param(EXTENSION + REGISTRATIONS, ["True"], id="extension loads"),
        pytest.param(REGISTRATIONS, ["True"], id="extension does not load"),
        pytest.param("raise RuntimeError('unrelated')", ["unrelated", "False"], id="another failure"),
    ],
)
def test_operators_are_declared_only_if_import_fails_without_them(tmp_path, source, output):
    (tmp_path / "torchvision.py").write_text(f"import torch\n{source}")
    # Operators stay registered for the life of a process.
    result = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.splitlines() == output, result.stderr
