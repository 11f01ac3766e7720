"""A shell reads a printed command as the words that were meant."""

import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)


def run(*words):
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def paste(pattern, output):
    """Return the words that a shell makes of the part of the output that matches."""
    text = re.search(pattern, output, re.DOTALL)[0]
    process = subprocess.run(["sh", "-c", f"printf '%s\\0' {text}"], capture_output=True, text=True, check=True)
    return process.stdout.split("\0")[:-1]


def test_signing_request_in_a_directory_with_a_space():
    output = run("pki", "csr", "bank", "my keys")

    [request] = Path("my keys").glob("*.csr")
    assert paste(r"pki issue [^\n]*", output)[-1] == str(request)


def test_study_with_shell_characters_in_its_classes():
    rows = [f"{20 + age % 37},{'>50K' if age % 2 else 'not paid'}" for age in range(200)]
    Path("rows.csv").write_text("\n".join(["age,income", *rows]))

    output = run("study", "new", "risk", "--data", "rows.csv", "--label", "income")

    words = paste(r"--class .*?--class ('[^']*'|\S+)", " ".join(output.split()))
    assert sorted(words) == ["--class", "--class", ">50K", "not paid"]


def test_next_step_with_a_configuration_in_a_directory_with_a_space():
    output = run("init", "my cluster", "--nodes", "1")

    assert paste(r"run --all [^\n]*", output) == ["run", "--all", "my cluster"]
    assert Path(paste(r"status --config [^\n]*", output)[2]).is_file()
