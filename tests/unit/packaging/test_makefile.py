"""The Makefile finds a Python or says what is missing, and each target installs only what it runs."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MAKE = shutil.which("make")
PYTHON = f'exec "{sys.executable}" "$@"'

pytestmark = pytest.mark.skipif(MAKE is None, reason="needs make")


def _make(directory, *arguments, programs=None):
    """Run make in a new checkout, with only these shell scripts on the PATH."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, directory)
    for name, script in ({"uname": "echo Linux", "python3": PYTHON} | (programs or {})).items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    return subprocess.run(
        [MAKE, *arguments], cwd=directory, env={"PATH": str(directory)}, capture_output=True, text=True, check=False
    )


def _python_after(statement):
    return f'exec "{sys.executable}" -c "import sys; {statement}; $2"'


@pytest.mark.parametrize(
    ("target", "extras"),
    [("demo", []), ("test", ["test,reports"]), ("nightly", ["test,reports", "fuzz"])],
)
def test_target_installs_only_its_extras(tmp_path, target, extras):
    result = _make(tmp_path, "--dry-run", target)
    assert result.returncode == 0
    assert re.findall(r"\.\[(.*)\]", result.stdout) == extras


@pytest.mark.parametrize("programs", [{}, {"python3.11": "exit 127"}], ids=["only python3", "inactive pyenv shim"])
def test_setup_falls_back_to_python3(tmp_path, programs):
    assert f"{tmp_path}/python3 -m venv" in _make(tmp_path, "--dry-run", "demo", programs=programs).stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("programs", "named"),
    [
        ({"uname": "echo Darwin"}, "Linux"),
        ({"python3": _python_after("sys.version_info = (3, 10, 12)")}, "PYTHON="),
        ({"python3": _python_after("sys.version_info = (3, 15, 0)")}, "PYTHON="),
        ({"python3": _python_after("sys.modules['ensurepip'] = None")}, "python3-venv"),
    ],
)
def test_setup_names_missing_requirement_before_it_installs(tmp_path, programs, named):
    result = _make(tmp_path, "demo", programs=programs)
    message, _make_error = result.stderr.splitlines()
    assert named in message
    assert (result.returncode, result.stdout) == (2, "")
