"""torchvision's operators are declared only if its import has failed without them."""

import subprocess
import sys
import venv
from pathlib import Path

import pytest

from appliance.trainer.vision_hook import install_hook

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
    python, _ = _create_environment(tmp_path / "environment")
    result = subprocess.run([python, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.splitlines() == output, result.stderr


def _create_environment(directory):
    """Return the Python and the packages' directory of an environment with our libraries, but not their .pth files."""
    venv.create(directory, symlinks=True)
    [packages] = directory.glob("lib/python*/site-packages")
    libraries = [path for path in sys.path if path.endswith("site-packages")]
    (packages / "libraries.pth").write_text("\n".join([str(Path(__file__).parents[3]), *libraries]))
    return directory / "bin/python", packages


PLAIN_PROGRAM = """
import sys
assert not {"appliance", "torch"} & set(sys.modules)
import torch, torchvision
boxes = torch.tensor([[0.0, 0.0, 1.0, 1.0]])
png = lambda: torchvision.io.encode_png(torch.zeros(1, 2, 2, dtype=torch.uint8))
for call in (lambda: torchvision.ops.nms(boxes, torch.ones(1), 0.5), png):
    try:
        call()
    except RuntimeError as error:
        assert not torchvision.extension._has_ops() and "docs/tutorials/installation.md" in str(error), error
torch.jit._script.script(torchvision.ops.nms)
"""


def test_environment_with_the_hook_imports_torchvision_and_names_the_remedy_for_missing_operators(tmp_path):
    python, packages = _create_environment(tmp_path)
    install_hook(packages)
    result = subprocess.run([python, "-c", PLAIN_PROGRAM], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
