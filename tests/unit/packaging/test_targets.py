"""Every test belongs to a target of the Makefile, and each directory except that of the GPU has a part in CI.

The commands are those that ``make --dry-run`` prints, and the tests are those that pytest collects.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
CI_TARGETS = re.findall(r"^ *step (test\S*)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
SYSTEM_COMMANDS = {
    ".venv/bin/python -m tests.end_to_end.system": "pytest tests/end_to_end/system -m 'not selinux'",
    ".venv/bin/python -m tests.end_to_end.system --selinux": "pytest tests/end_to_end/system -m selinux",
    ".venv/bin/python -m tests.end_to_end.system --smoke": "pytest tests/end_to_end/system -m smoke",
}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def collect_tests(folder):
    """Return the marks of each test."""
    file = folder / "tests.json"
    subprocess.run([sys.executable, "-m", "tests.unit.packaging.collection", file], cwd=ROOT, check=True)
    return json.loads(file.read_text())


def parse_selection(arguments):
    """Parse pytest's arguments. An unknown option is an error, because it may deselect tests."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("paths", nargs="*", default=["tests"])
    parser.add_argument("-m", dest="marks", default="")
    parser.add_argument("--ignore", action="append", default=[])
    for option in ("-n", "-p", "--dist", "--timeout", "--junitxml", "--hypothesis-profile"):
        parser.add_argument(option)
    return parser.parse_intermixed_args(arguments)


def read_selections(targets):
    command = ["make", "--dry-run", *targets]
    output = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    for line in output.splitlines():
        command = SYSTEM_COMMANDS.get(line, line).partition(" || ")[0]
        _, found, arguments = command.partition("pytest ")
        # A test that only a run without PyTorch selects may never run.
        if found and "--without-torch" not in arguments:
            yield parse_selection(shlex.split(arguments))


def has_marks(expression, marks):
    assert re.fullmatch(r"((not )?\w+( and |$))*", expression), "only conjunctions are supported"
    for negation, name in re.findall(r"(not )?(\w+)(?: and |$)", expression):
        if (name in marks) == bool(negation):
            return False
    return True


def is_under(test, paths):
    return any(test.startswith((f"{path}/", f"{path}::")) for path in paths)


def select(tests, targets):
    selected = set()
    for selection in read_selections(targets):
        for test, marks in tests.items():
            is_collected = is_under(test, selection.paths) and not is_under(test, selection.ignore)
            if is_collected and has_marks(selection.marks, marks):
                selected.add(test)
    return selected


def files_of(tests):
    return {Path(test.partition("::")[0]) for test in tests}


def test_every_test_has_a_target_and_every_directory_a_part_in_ci(tmp_path):
    tests = collect_tests(tmp_path)
    assert files_of(tests) == {file.relative_to(ROOT) for file in ROOT.glob("tests/**/test_*.py")}

    in_ci = select(tests, CI_TARGETS)
    in_release = select(tests, ["test-release"])
    searches = {test for test, marks in tests.items() if "nightly" in marks}
    assert tests.keys() - in_ci - in_release == searches
    assert searches <= select(tests, ["nightly"])

    directories = {file.parent for file in files_of(tests)}
    assert directories - {file.parent for file in files_of(in_ci)} == {Path("tests/gpu")}
