"""The packages can be built for each supported Python, and a site's own Python gets what the trainer imports."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
RPM = ROOT / "packaging/rpm"


def _versions(lock: str) -> list[str]:
    return re.findall(r"^(\S+==\S+) --hash=sha256:[0-9a-f]{64}$", (RPM / lock).read_text(), re.MULTILINE)


@pytest.mark.parametrize("part", ["build", "core", "trainer"])
def test_both_pythons_bundle_the_same_versions(part: str) -> None:
    assert _versions(f"{part}-3.12.lock") == _versions(f"{part}-3.11.lock") != []


def test_the_pip_line_for_a_gpu_has_all_that_the_trainer_imports() -> None:
    (line,) = re.findall(r"^/opt/torch/bin/python -m pip install (.*)$", (RPM / "README.md").read_text(), re.MULTILINE)
    source = "\n".join(file.read_text() for file in (ROOT / "appliance/trainer").rglob("*.py"))
    imported = {name.replace("_", "-") for name in re.findall(r"^ *(?:import|from) (\w+)", source, re.MULTILINE)}
    bundled = {each.partition("==")[0] for part in ("core", "trainer") for each in _versions(f"{part}-3.11.lock")}
    assert {"torch"} <= imported & bundled <= set(line.split())
