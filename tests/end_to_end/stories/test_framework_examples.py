"""The examples for Lightning, Hugging Face and torchrun learn, and report their metrics, on a real cluster."""

import re
import shutil

import pytest

from tests.end_to_end.stories.tutorials_helpers import ROOT, _run_script

COMMANDS = f"""
python {ROOT}/examples/digit_sites.py
p2pfl-node init lab --data a --data b --data c --accept-code
p2pfl-node run --all lab 2>lab/log &
export P2PFL_CONFIG=lab/node0/node.toml
p2pfl-node study new digits train.py --rounds 10
p2pfl-node study start digits.toml --wait
kill %%
wait
"""


@pytest.mark.release
@pytest.mark.timeout(400)
@pytest.mark.parametrize("example", ["lightning_module", "hugging_face_trainer", "torchrun"])
def test_example_learns_the_digits_that_no_site_has_alone(tmp_path, example):
    shutil.copy(ROOT / "examples" / f"{example}.py", tmp_path / "train.py")
    printed = _run_script(COMMANDS, tmp_path, within_s=380)

    assert re.search(r"(?m)^Samples +360$", printed), printed
    assert float(*re.findall(r"(?m)^Accuracy +([\d.]+) %", printed)) > 75, printed
    assert "Traceback" not in (tmp_path / "lab/log").read_text()
