"""The guide to differential privacy works as written, from a script to its model at three sites."""

import re

import pytest

from tests.end_to_end.stories.tutorials_helpers import ROOT, _blocks, _missing_output, _run_script

PAGE = "guides/differential-privacy.md"
READ_DIGEST = r"digest=$(p2pfl-node study show private | grep -oP -- '--digest \K\w+' | tail -1)"


@pytest.mark.release
@pytest.mark.timeout(600)
def test_guide_leads_to_a_private_model_at_three_prepared_sites(tmp_path):
    """The test confirms the first preparation on a terminal, and copies the digest from each review."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    simulate, init, start, approve, export, *_ = _blocks(PAGE)
    start = re.sub(r"p2pfl-node study prepare .*", r'echo y | script -qec "\g<0>" /dev/null', start)
    approve = approve.replace("p2pfl-node study show private", READ_DIGEST).replace("DIGEST", "$digest")
    script = "".join([simulate, init, start, approve, approve.replace("node1", "node2"), export])

    printed = _run_script(script, tmp_path, within_s=570)

    assert _missing_output(PAGE, printed) == [], printed
    assert "it is unknown whether" not in printed
    [epsilon] = re.findall(r"private finished: .* epsilon ([\d.]+) of 3", printed)
    assert 2 < float(epsilon) <= 3
    assert (tmp_path / "demo/private/private.safetensors").exists()
