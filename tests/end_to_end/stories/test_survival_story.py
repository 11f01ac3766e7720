"""``demo --story survival``, as a user runs it."""

import os
import re
import subprocess

import pytest

from tests.end_to_end.process.cluster import cli


@pytest.mark.release
def test_survival_demo_equals_pooled_result_despite_leader_kill(tmp_path):
    command, environment = cli("demo", "--story", "survival", "--keep", "kept"), os.environ | {"COLUMNS": "80"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "invented" in done.stdout
    assert re.search(r"sum \d+ .*kill -9 .*is back.*sum \d+ ", done.stdout, re.DOTALL)
    assert float(re.search(r"relative difference.*: (\S+)", done.stdout)[1]) < 1e-7
    percents = re.findall(r"(\d+\.\d) \((\d+\.\d)\)", done.stdout)
    assert len(percents) == 10
    assert all(federated == pooled for federated, pooled in percents)
    assert max(map(len, done.stdout.splitlines())) <= 80
    assert {"cox.csv", "survival.csv"} <= {file.name for file in (tmp_path / "kept/result").iterdir()}
