"""Options and hooks for the whole test suite."""

import atexit
import gc
import os
import signal
from pathlib import Path

import hypothesis
import pytest

# No deadline: timing depends on the machine's load, and pytest has its own timeout.
hypothesis.settings.register_profile("short", deadline=None, max_examples=25, derandomize=True)
hypothesis.settings.register_profile("nightly", deadline=None, max_examples=2000, derandomize=False)
hypothesis.settings.load_profile("short")

# The workers already fill the cores, so the thread pools of PyTorch, OpenBLAS and LightGBM would only spin.
os.environ.setdefault("OMP_NUM_THREADS", "1")

pytest_plugins = ["tests.prerequisites"]

SLOW = [
    Path(__file__).parent / name
    for name in ("end_to_end", "results", "security", "simulated/raft", "simulated/virtual", "unit/bench")
]
"""Tests in these directories are ``slow``, unless they are marked ``quick``."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="rewrite the scenario files and the counts of work")


def pytest_configure(config: pytest.Config) -> None:
    # A shell starts background jobs with SIGINT ignored. Processes that tests start and interrupt would inherit that.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # gc.freeze, below, hides the referrers of Hypothesis's own generator, so on Python 3.14 it seems unused.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")


def pytest_itemcollected(item: pytest.Item) -> None:
    ci_cases = item.get_closest_marker("ci_cases")
    if ci_cases and item.callspec.id not in ci_cases.args:
        item.add_marker(pytest.mark.release)

    is_outside_ci = item.get_closest_marker("release") or item.get_closest_marker("nightly")
    is_in_slow_directory = any(map(item.path.is_relative_to, SLOW))
    if is_outside_ci or (is_in_slow_directory and not item.get_closest_marker("quick")):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    # Otherwise every full garbage collection traverses PyTorch and all collected tests.
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_sessionfinish() -> None:
    # pytest would traverse the remaining objects several times.
    gc.collect()
    gc.freeze()
    atexit.register(gc.unfreeze)  # otherwise Triton reports its objects as leaked
