"""The code and the manual state the lower bounds of pyproject.toml, which ``make test-trainers`` tests."""

import re
import tomllib
from pathlib import Path

from appliance.site.pytorch.federated_trainer import LOWEST_VERSIONS

ROOT = Path(__file__).parents[3]


def read_bounds():
    requirements = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]["trainers"]
    return dict(requirement.split(">=") for requirement in requirements)


def test_federate_trainer_accepts_the_tested_versions():
    bounds = read_bounds()
    assert {package: bounds[package.replace("_", "-")] for package in LOWEST_VERSIONS} == LOWEST_VERSIONS


def test_manual_states_the_tested_versions():
    page = (ROOT / "docs/reference/training-programs.md").read_text()
    _, _, section = page.partition("## Library versions")
    assert dict(re.findall(r"`([\w-]+)` (\d+\.\d+)", section)) == read_bounds()
