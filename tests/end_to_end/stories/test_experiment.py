"""The shortest of the paper's experiments, run from the CLI on real nodes, writes its files and cleans up."""

import csv
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.demo_helpers import find_processes


@pytest.mark.release
def test_table2_experiment_reproduces_paper(tmp_path: Path) -> None:
    out = tmp_path / "results"
    command = [sys.executable, "-m", "appliance.cli.main", "experiment", "table2", "--out", str(out)]
    environment = {**os.environ, "TMPDIR": str(tmp_path), "COLUMNS": "80"}
    completed = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=110, check=False)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert "the embedded digits, not MNIST" in completed.stdout
    assert "\x1b" not in completed.stdout, "escape sequences are only for terminals"
    table = completed.stdout[completed.stdout.index("Table II") :]
    assert max(len(line) for line in table.splitlines() if str(tmp_path) not in line) <= 80

    result = json.loads((out / "table2.json").read_text())
    assert result["reached"], result
    with (out / "table2.csv").open() as file:
        rows = list(csv.DictReader(file))
    states = ["".join(row[f"node{number}"] for number in range(5)) for row in rows]
    assert (rows[0]["step"], states[0]) == ("start", "FFFFF")
    assert {row["step"] for row in rows} == {"start", "election", "resignation", "re-election"}
    assert sorted(states[-1]) == sorted("LFFFF")
    assert "| start |" in (out / "table2.md").read_text()

    until(lambda: not find_processes(tmp_path), "all processes exit", within_s=2)
    assert not list(tmp_path.glob("p2pfl-experiment-*")), "its clusters are removed"
