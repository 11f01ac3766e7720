"""The time by which long transfers extend the timeouts of consensus."""

import pytest

from appliance.common.timing import CongestionGrace


@pytest.mark.parametrize(
    ("transfer_s", "grace_s", "lasts_s"), [(0.2, 0.0, 4.0), (0.5, 1.0, 10.0), (30.0, 6.0, 600.0), (1e18, 6.0, 1200.0)]
)
def test_grace_and_its_duration_grow_with_the_transfer_up_to_a_limit(transfer_s, grace_s, lasts_s):
    grace = CongestionGrace()
    grace.observe(transfer_s, 0.0)
    assert (grace.seconds(lasts_s - 0.1), grace.seconds(lasts_s)) == (grace_s, 0.0)


def test_short_transfers_neither_end_nor_prolong_the_grace_of_a_long_one():
    grace = CongestionGrace()
    grace.observe(2.0, 0.0)
    grace.observe(0.5, 39.0)
    assert (grace.seconds(39.5), grace.seconds(40.0)) == (6.0, 0.0)
