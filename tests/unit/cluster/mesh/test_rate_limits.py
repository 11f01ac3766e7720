"""Token buckets, peer quotas and keyed rate limiters, on a fake clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.mesh.limits import (
    BAN_DURATION_S,
    GRACE_PERIOD_S,
    KeyedRateLimiter,
    PeerQuota,
    RateLimits,
    TokenBucket,
    compute_rate_limits,
)
from appliance.common.ids import Monotonic

LIMITS = RateLimits(messages_per_s=10.0, messages_at_once=20.0, bytes_per_s=1000.0, bytes_at_once=5000.0)
MIB = 1024 * 1024


def at(seconds: float) -> Monotonic:
    return Monotonic(seconds)


def test_token_bucket_allows_debt_and_returns_delay() -> None:
    bucket = TokenBucket(10.0, 20.0, at(0))
    assert bucket.spend(20, at(0)) == 0
    assert bucket.spend(5, at(0)) == pytest.approx(0.5)
    assert bucket.spend(0, at(0.5)) == pytest.approx(0)
    assert bucket.level(at(100)) == 20.0, "the level never exceeds the capacity"


@given(
    requests=st.lists(st.tuples(st.floats(0, 5), st.floats(0, 50)), max_size=50),
)
def test_caller_honouring_delays_never_exceeds_burst_plus_rate(requests: list[tuple[float, float]]) -> None:
    bucket = TokenBucket(10.0, 20.0, at(0))
    now, spent = 0.0, 0.0
    for pause, amount in requests:
        now += pause
        spent += amount
        now += bucket.spend(amount, at(now))
        assert spent <= 20.0 + 10.0 * now + 1e-6


def test_quota_limits_both_messages_and_bytes() -> None:
    quota = PeerQuota(LIMITS, at(0))
    assert [quota.spend(1, at(0)) for _ in range(20)] == [0.0] * 20
    assert quota.spend(1, at(0)) == pytest.approx(0.1)
    quota = PeerQuota(LIMITS, at(0))
    assert quota.spend(6000, at(0)) == pytest.approx(1.0)


def test_sustained_excess_causes_temporary_ban() -> None:
    quota, now, wait_s = PeerQuota(LIMITS, at(0)), 0.0, 0.0
    while not quota.ban_remaining_s(at(now)):
        now += wait_s
        assert now < 60
        wait_s = quota.spend(3000, at(now))
    assert now >= GRACE_PERIOD_S
    assert quota.ban_remaining_s(at(now)) == BAN_DURATION_S
    assert quota.ban_remaining_s(at(now + BAN_DURATION_S)) == 0
    assert quota.spend(1, at(now + BAN_DURATION_S)) == 0.0


def test_single_large_burst_does_not_cause_ban() -> None:
    """A message larger than the burst size is delayed but causes no ban, even if the debt lasts long."""
    quota, now = PeerQuota(LIMITS, at(0)), 0.0
    for _ in range(3):
        now += quota.spend(18_000, at(now))
        now += 10.0
        assert quota.spend(1, at(now)) == 0.0
        assert not quota.ban_remaining_s(at(now))


@pytest.mark.parametrize("members", [3, 5, 50])
@pytest.mark.parametrize("model", [1_600_000, 60 * MIB])
def test_honest_round_traffic_is_never_delayed(members: int, model: int) -> None:
    """One peer's worst case per round: a model for or from each member, two of its own, and small messages."""
    quota = PeerQuota(compute_rate_limits(members, 64 * MIB), at(0))
    for round_ in range(60):
        now = at(round_ * max(1.0, model * (members + 2) / (64 * MIB)))  # as fast as 0.5 Gbit/s allows
        for _ in range(members + 2):
            assert quota.spend(model, now) == 0.0
        for _ in range(min(4 * members, int(10 + 4 * members * model / MIB))):
            assert quota.spend(1000, now) == 0.0


def test_small_message_size_limit_still_allows_fast_rounds() -> None:
    quota = PeerQuota(compute_rate_limits(5, 2 * MIB), at(0))
    for second in range(60):
        for _ in range(7):
            assert quota.spend(2 * MIB, at(second)) == 0.0


def test_keyed_limiter_limits_each_source_independently() -> None:
    limiter = KeyedRateLimiter(1.0, 3.0)
    assert [limiter.allow("a", at(0)) for _ in range(4)] == [True, True, True, False]
    assert limiter.allow("b", at(0))
    assert not limiter.allow("a", at(0.9))
    assert limiter.allow("a", at(1.0))


def test_keyed_limiter_evicts_least_recent_source() -> None:
    limiter = KeyedRateLimiter(0.001, 1.0)
    for number in range(5000):
        assert limiter.allow(number, at(0))
    assert limiter.allow(0, at(1))
    assert not limiter.allow(4999, at(1))
