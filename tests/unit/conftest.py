"""What several packages' tests share."""

import itertools

import pytest

from appliance.exchange.interfaces import KeyPool
from tests.virtual.threads import FixedKeyPool


@pytest.fixture(scope="session")
def keys() -> KeyPool:
    """Keys that took nobody any time."""
    return FixedKeyPool(2, 2048, "rsa", taken=itertools.count())
