"""A pytest plug-in for missing prerequisites: a test skips itself on a developer's machine, and fails in CI."""

import importlib.util
import os

import pytest

NEEDS_TORCH = "needs PyTorch; make test or make test-slow runs it"


def pytest_addoption(parser):
    parser.addoption("--without-torch", action="store_true", help="skip, and list, the tests that import PyTorch")


def pytest_configure(config):
    config.addinivalue_line("markers", "may_skip: a test that needs a device, kernel feature or library CI may lack")
    if config.getoption("--without-torch") and importlib.util.find_spec("torch"):
        raise pytest.UsageError("--without-torch is for an environment without PyTorch, and this one has it")


def _is_ci():
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


def _lacks_torch(node, report):
    return node.config.getoption("--without-torch") and "No module named 'torch'" in str(report.longrepr)


def _may_skip(node, report):
    is_expected_failure = hasattr(report, "wasxfail")
    return is_expected_failure or node.get_closest_marker("may_skip") or not _is_ci()


def _adjust_outcome(node, report):
    if _lacks_torch(node, report):
        report.outcome = "skipped"
        report.longrepr = (str(node.path), 1, NEEDS_TORCH)
    elif report.skipped and not _may_skip(node, report):
        _path, _line, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"A missing prerequisite fails when CI is set: {reason.removeprefix('Skipped: ')}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    report = yield
    _adjust_outcome(collector, report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    _adjust_outcome(item, report)
    return report
