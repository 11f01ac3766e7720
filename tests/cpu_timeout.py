"""A pytest plug-in that applies each test's timeout to its CPU time, for a run that may wait minutes for a core."""

import signal

import pytest


def pytest_timeout_set_timer(settings):
    def fail(*_):
        pytest.fail(f"the test has used over {settings.timeout:g} s of CPU time")

    signal.signal(signal.SIGPROF, fail)
    signal.setitimer(signal.ITIMER_PROF, settings.timeout)
    return True


def pytest_timeout_cancel_timer():
    signal.setitimer(signal.ITIMER_PROF, 0)
    return True
