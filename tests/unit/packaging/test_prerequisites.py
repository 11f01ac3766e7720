"""In CI, a test whose prerequisite is missing fails."""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

ROOT = Path(__file__).parents[3]
TESTS = """
import pytest

@pytest.mark.skipif(True, reason="needs a program")
def test_mark(): ...

def test_call():
    pytest.skip("needs a program")

@pytest.mark.may_skip
def test_device():
    pytest.skip("needs a device")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ci", "status", "skipped"),
    [("", 0, {"test_mark", "test_call", "test_device", "test_module"}), ("true", 1, {"test_device"})],
)
def test_only_a_missing_device_is_skipped_in_ci(tmp_path, ci, status, skipped):
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('a_missing_library')")
    options = ["-p", "tests.prerequisites", "--continue-on-collection-errors", "--junitxml", "report.xml"]
    environment = os.environ | {"CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    result = subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=environment, check=False)

    assert result.returncode == status
    report = ElementTree.parse(tmp_path / "report.xml")  # noqa: S314 - pytest wrote it
    assert {case.get("name") for case in report.findall(".//testcase[skipped]")} == skipped
