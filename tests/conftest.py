"""Options and hooks for the whole test suite."""

import gc
import importlib.util
import signal
from collections.abc import Generator
from pathlib import Path

import hypothesis
import pytest

# No deadline: timing depends on the machine's load, and pytest has its own timeout.
hypothesis.settings.register_profile("short", deadline=None, max_examples=25, derandomize=True)
hypothesis.settings.register_profile("nightly", deadline=None, max_examples=2000, derandomize=False)
hypothesis.settings.load_profile("short")

NEEDS_TORCH = "needs PyTorch; make test or make test-slow runs it"
SLOW = [Path(__file__).parent / name for name in ("end_to_end", "security", "simulated/raft", "simulated/virtual")]
"""Tests in these directories are ``slow``, unless they are marked ``quick``."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--without-torch`` and ``--rewrite``. Commit rewritten scenario files only if the change is intended."""
    parser.addoption(
        "--rewrite", action="store_true", help="rewrite the expected output in tests/simulated/scenarios/*.txt"
    )
    parser.addoption("--without-torch", action="store_true", help="skip, and list, the tests that import PyTorch")


def pytest_configure(config: pytest.Config) -> None:
    # A shell starts background jobs with SIGINT ignored. Processes that tests start and interrupt would inherit that.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # gc.freeze, below, hides the referrers of Hypothesis's own generator, so on Python 3.14 it seems unused.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")
    if config.getoption("--without-torch") and importlib.util.find_spec("torch"):
        raise pytest.UsageError("--without-torch is for an environment without PyTorch, and this one has it")


def pytest_itemcollected(item: pytest.Item) -> None:
    if any(map(item.path.is_relative_to, SLOW)) and not item.get_closest_marker("quick"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_finish() -> None:
    # Otherwise every full garbage collection traverses PyTorch and all collected tests.
    gc.freeze()


def _lacks_torch(config: pytest.Config, failure: object) -> bool:
    return config.getoption("--without-torch") and "No module named 'torch'" in str(failure)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if report.failed and _lacks_torch(collector.config, report.longrepr):
        report.outcome, report.longrepr = "skipped", (str(collector.path), 1, NEEDS_TORCH)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and _lacks_torch(item.config, report.longrepr):
        report.outcome, report.longrepr = "skipped", (str(item.path), 1, NEEDS_TORCH)
    return report
