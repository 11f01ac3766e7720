""".ci/run runs every step, and fails if one fails or can't run."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
TESTS = [
    "test",
    "test-slow",
    "test-gpu",
    "test-stories",
    "test-flower",
    "test-lowest",
    "test-newest",
    "test-install",
    "test-system-smoke",
]
STEPS = ["setup-fuzz", "docs", *TESTS]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout with stub programs. Its make records each target, and fails for the one in $FAILS."""
    (tmp_path / ".ci").mkdir()
    (tmp_path / "bin").mkdir()
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci/run")
    for name in ("bash", "dirname", "nice", "id"):
        (tmp_path / "bin" / name).symlink_to(str(shutil.which(name)))
    scripts = {"make": 'echo "$1" >>targets; [ "$1" != "$FAILS" ]'}
    scripts |= dict.fromkeys(("chromium", "prometheus", "curl", "jq", "tinyproxy"), "")
    scripts |= dict.fromkeys(("ip", "munged", "slurmctld", "slurmd", "sbatch"), "")
    for name, script in scripts.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


def _run(checkout: Path, fails: str = "") -> subprocess.CompletedProcess[str]:
    environment = {"PATH": str(checkout / "bin"), "FAILS": fails}
    return subprocess.run([checkout / ".ci/run"], env=environment, capture_output=True, text=True, check=False)


def _targets(checkout: Path) -> list[str]:
    return (checkout / "targets").read_text().split()


def test_ci_runs_every_step_as_make_target(checkout: Path) -> None:
    assert _run(checkout).returncode == 0
    assert [target for target in _targets(checkout) if target.startswith("test")] == TESTS
    makefile = (ROOT / "Makefile").read_text()
    assert [target for target in _targets(checkout) if f"\n{target}:" not in makefile] == []


@pytest.mark.parametrize("step", STEPS)
def test_failed_step_fails_ci_and_remaining_steps_still_run(checkout: Path, step: str) -> None:
    result = _run(checkout, fails=step)
    assert result.returncode == 1
    assert f"ci: make {step}: FAILED" in result.stdout
    assert result.stdout.count(": passed") == len(STEPS) - 1


@pytest.mark.parametrize("program", ["chromium", "slurmd"])
def test_ci_fails_without_a_program_that_stories_need(checkout: Path, program: str) -> None:
    (checkout / "bin" / program).unlink()
    result = _run(checkout)
    assert result.returncode == 1
    assert f"ci: {program} is missing" in result.stdout


def test_newest_requirements_pin_nothing() -> None:
    requirements = subprocess.check_output([sys.executable, ROOT / ".ci/requirements.py"], text=True)
    assert "numpy>=" in requirements
    assert "==" not in requirements
    assert "--constraint" not in requirements


def test_lowest_requirements_pin_declared_lower_bounds() -> None:
    command = [sys.executable, ROOT / ".ci/requirements.py", "--lowest"]
    pins = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    for requirement in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        pin = requirement.partition(",")[0].replace(">=", "==")
        assert (pin in pins) != requirement.startswith("torch")
