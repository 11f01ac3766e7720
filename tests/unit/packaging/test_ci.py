""".ci/run runs every step, and fails if one fails or can't run."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[3]
TESTS = [
    "test",
    "test-results",
    "test-simulated",
    "test-slow",
    "test-gpu",
    "test-stories",
    "test-flower",
    "test-lowest",
    "test-newest",
    "test-install",
    "test-system-smoke",
]
STEPS = ["setup-ci", "docs", "lint-workflow", "lint", *TESTS]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout whose make records each target. It fails for the one in $FAILS, and unless $CI is set."""
    (tmp_path / ".ci").mkdir()
    (tmp_path / "bin").mkdir()
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci/run")
    for name in ("bash", "dirname", "mkdir", "tee", "cat", "setsid", "timeout", "chrt"):
        (tmp_path / "bin" / name).symlink_to(str(shutil.which(name)))
    make = tmp_path / "bin/make"
    make.write_text('#!/bin/sh\necho "$1" >>targets\n[ "$1" != "$FAILS" ] && [ "$CI" = true ]\n')
    make.chmod(0o755)
    return tmp_path


def _run(checkout: Path, fails: str = "") -> subprocess.CompletedProcess[str]:
    environment = {"PATH": str(checkout / "bin"), "FAILS": fails}
    return subprocess.run([checkout / ".ci/run"], env=environment, capture_output=True, text=True, check=False)


def _targets(checkout: Path) -> list[str]:
    return (checkout / "targets").read_text().split()


def test_ci_runs_every_step_as_make_target(checkout: Path) -> None:
    assert _run(checkout).returncode == 0
    assert sorted(_targets(checkout)) == sorted(STEPS)
    makefile = (ROOT / "Makefile").read_text()
    assert [target for target in _targets(checkout) if f"\n{target}:" not in makefile] == []


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
def test_failed_step_fails_ci_and_remaining_steps_still_run(checkout: Path, step: str) -> None:
    result = _run(checkout, fails=step)
    assert result.returncode == 1
    assert f"ci: make {step}: FAILED" in result.stdout
    passed = re.findall(r"make (\S+): passed, .*CPU: \d+ s", result.stdout)
    assert set(passed) == set(STEPS) - {step}


def test_step_that_cannot_get_its_priority_fails_ci(checkout: Path) -> None:
    (checkout / "bin/chrt").unlink()
    assert _run(checkout).returncode == 1


def test_workflow_runs_only_make_and_has_every_step_of_ci() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    [job] = workflow["jobs"].values()
    targets = " ".join(job["strategy"]["matrix"]["targets"]).split()
    assert sorted(["setup-ci", *targets]) == sorted(STEPS)
    assert {step["run"].split()[0] for step in job["steps"] if "run" in step} == {"make"}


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
