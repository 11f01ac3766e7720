"""Saves CPU time in the clusters of this package only."""

from collections.abc import Iterator
from unittest import mock

import pytest

from tests.simulated.virtual.cluster import DEFAULT_PLAN, SLOW_HEARTBEATS
from tests.simulated.virtual.signature_cache import cached_signatures


@pytest.fixture(autouse=True, scope="module")
def slow_heartbeats() -> Iterator[None]:
    """Tests of elections and timing override this with ``consensus=Consensus()``, the product's defaults."""
    with mock.patch.dict(DEFAULT_PLAN, consensus=SLOW_HEARTBEATS):
        yield


@pytest.fixture(autouse=True, scope="module")
def cached_signature_checks() -> Iterator[None]:
    with cached_signatures():
        yield
