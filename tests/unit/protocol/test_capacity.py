"""The number of shard owners bounds the load of each link, and the estimates assume the same owners."""

import pytest

from appliance.protocol.capacity import OWNER_BYTES, bottleneck_bytes, count_owners
from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study


@pytest.mark.parametrize("vector_bytes", [0, 100, 5_000, 40_000, 130_000, 400_000, 10**9])
def test_owner_sends_two_vectors_at_most_unless_they_are_small(vector_bytes):
    for sites in range(1, 101):
        owners = count_owners(vector_bytes, sites)
        shard_bytes = vector_bytes / owners
        sent_bytes = (sites - 1) * shard_bytes + (owners - 1) * shard_bytes
        assert 1 <= owners <= sites
        assert sent_bytes <= vector_bytes + max(vector_bytes, OWNER_BYTES)


@pytest.mark.parametrize(("sent_bytes", "max_owners", "vectors"), [(1000, 5, 8), (10**6, 5, 1.6), (10**6, 2, 4)])
def test_estimate_assumes_the_owners_that_the_leader_chooses(sent_bytes, max_owners, vectors):
    study = Study("s", privacy=Privacy("sum"))
    estimate = bottleneck_bytes(study, model_bytes=1, sent_bytes=sent_bytes, sites=5, max_owners=max_owners)
    assert estimate == pytest.approx(vectors * sent_bytes)
