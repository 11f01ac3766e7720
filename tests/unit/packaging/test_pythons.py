"""The lock files agree across Python versions, and the documented pip command installs the trainer's imports."""

import re
from pathlib import Path

import pytest

from appliance.system.installation import BUNDLED_EXTRAS

ROOT = Path(__file__).parents[3]
RPM = ROOT / "packaging/rpm"


def _versions(lock: str) -> list[str]:
    return re.findall(r"^(\S+==\S+)(?: --hash=sha256:[0-9a-f]{64})+$", (RPM / lock).read_text(), re.MULTILINE)


@pytest.mark.parametrize("part", ["build", "core", "trainer"])
def test_lock_files_pin_same_versions_for_both_pythons(part: str) -> None:
    assert _versions(f"{part}-3.12.lock") == _versions(f"{part}-3.11.lock") != []


def test_trainer_package_has_the_libraries_for_which_errors_advise_it() -> None:
    assert {each.partition("==")[0] for each in _versions("trainer-3.11.lock")} >= BUNDLED_EXTRAS


def test_documented_gpu_pip_command_covers_trainer_imports() -> None:
    (line,) = re.findall(r"^/opt/torch/bin/python -m pip install (.*)$", (RPM / "README.md").read_text(), re.MULTILINE)
    source = "\n".join(file.read_text() for file in (ROOT / "appliance/trainer").rglob("*.py"))
    imported = {name.replace("_", "-") for name in re.findall(r"^ *(?:import|from) (\w+)", source, re.MULTILINE)}
    bundled = {each.partition("==")[0] for part in ("core", "trainer") for each in _versions(f"{part}-3.11.lock")}
    assert {"torch"} <= (imported & bundled) - BUNDLED_EXTRAS <= set(re.findall(r"[\w-]+", line))
