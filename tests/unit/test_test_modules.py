"""Test modules don't import from each other. What they share is in a module whose name does not begin with test_."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
IMPORT = re.compile(r"^ *(?:from|import) tests\b.*\btest_\w+", re.MULTILINE)


def test_no_module_imports_a_test_module():
    assert [line for file in TESTS.rglob("*.py") for line in IMPORT.findall(file.read_text())] == []
