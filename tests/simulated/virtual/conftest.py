"""Saves CPU time in the clusters of this package only."""

import functools
from collections.abc import Iterator
from unittest import mock

import pytest

from appliance.cluster.pki import certificates, consensus_signer, leader_statements, request_signing
from tests.simulated.virtual.cluster import DEFAULT_PLAN, SLOW_HEARTBEATS


@pytest.fixture(autouse=True, scope="module")
def slow_heartbeats() -> Iterator[None]:
    """Tests of elections and timing override this with ``consensus=Consensus()``, the product's defaults."""
    with mock.patch.dict(DEFAULT_PLAN, consensus=SLOW_HEARTBEATS):
        yield


@pytest.fixture(autouse=True, scope="module")
def cached_signature_checks() -> Iterator[None]:
    """All nodes of a cluster verify the same signatures in one process."""
    verify = functools.lru_cache(maxsize=1024)(certificates.verify_signature)
    with pytest.MonkeyPatch.context() as patch:
        for module in (consensus_signer, leader_statements, request_signing):
            patch.setattr(module, "verify_signature", verify)
        yield
