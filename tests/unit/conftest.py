"""Fixtures shared by the unit tests of several packages."""

import itertools

import pytest

from appliance.federation.runtime.job_dependencies import KeyPool
from tests.simulated.virtual.threads import FixedKeyPool


@pytest.fixture(scope="session")
def keys() -> KeyPool:
    """A pool of fixed keys, which avoids slow RSA key generation."""
    return FixedKeyPool(2, 2048, "rsa", taken=itertools.count())
