"""Each kind of installation has the pip that ``study prepare`` runs, so that none needs to fetch it."""

from pathlib import Path

import pytest

from appliance.environments.pinned_pip import PIP_SHA256, PIP_VERSION

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("python", ["3.11", "3.12"])
def test_core_package_bundles_the_pinned_pip(python):
    lines = (ROOT / f"packaging/rpm/core-{python}.lock").read_text().splitlines()
    assert f"pip=={PIP_VERSION} --hash=sha256:{PIP_SHA256}" in lines


def test_checkout_and_dependency_name_the_pinned_pip():
    assert f"pip=={PIP_VERSION}" in (ROOT / "constraints.txt").read_text().splitlines()
    assert f'"pip>={PIP_VERSION}"' in (ROOT / "pyproject.toml").read_text()
