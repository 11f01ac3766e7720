"""A shell reads a printed command as the words that were meant."""

import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.drafting.label import class_order_warnings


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


def test_classes_with_shell_characters():
    [warning] = class_order_warnings("income", ["x>y", "a b"])

    assert paste(r"--class .*", warning) == ["--class", "a b", "--class", "x>y"]


def test_next_step_with_a_configuration_in_a_directory_with_a_space():
    output = run("init", "my cluster", "--nodes", "1")

    assert paste(r"run --all [^\n]*", output) == ["run", "--all", "my cluster"]
    assert Path(paste(r"status --config [^\n]*", output)[2]).is_file()
