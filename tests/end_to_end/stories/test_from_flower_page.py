"""The ported client of docs/tutorials/from-flower.md runs with the page's commands."""

import ast
import json

import pytest
from safetensors.numpy import load_file

from tests.end_to_end.stories.tutorials_helpers import ROOT, _blocks, _run_script


@pytest.mark.release
def test_ported_client_runs_as_written(tmp_path):
    """Only the number of rounds is lowered."""
    *originals, client = _blocks("tutorials/from-flower.md", "python")
    for original in originals:
        ast.parse(original)
    (tmp_path / "client.py").write_text(client)
    [commands] = _blocks("tutorials/from-flower.md")
    commands = commands.replace("client.py", "client.py --rounds 8")
    _run_script(f"python {ROOT}/examples/digit_sites.py\n{commands}", tmp_path, within_s=160)
    assert load_file(tmp_path / "best.safetensors")["0.weight"].shape == (16, 1, 3, 3)
    assert json.loads((tmp_path / "best.safetensors.json").read_text())["lineage"]["metrics"]["accuracy"] > 0.8
