"""Collects the whole suite, and writes each test's marks to the JSON file that the argument names."""

import json
import sys
from pathlib import Path

import pytest


class MarkRecorder:
    def pytest_collection_finish(self, session):
        marks = {}
        for item in session.items:
            marks[item.nodeid] = [mark.name for mark in item.iter_markers()]
        Path(sys.argv[1]).write_text(json.dumps(marks))

        for item in session.items:
            self._check_ci_cases(item, marks)

    def _check_ci_cases(self, item, collected):
        function = item.nodeid.partition("[")[0]
        for mark in item.iter_markers("ci_cases"):
            for case in mark.args:
                if f"{function}[{case}]" not in collected:
                    raise pytest.UsageError(f"{function} has no case {case}, which its mark ci_cases names")


if __name__ == "__main__":
    options = ["--collect-only", "-qq", "-p", "no:cacheprovider", "-p", "tests.gpu.simulated_gpu"]
    sys.exit(pytest.main(options, plugins=[MarkRecorder()]))
