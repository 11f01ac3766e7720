"""The deduplication cache: an id is new only once, memory is bounded, and a flood evicts only its sender's ids."""

from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.mesh.limits import DedupCache


def identifier(number: int) -> bytes:
    return number.to_bytes(16, "big")


def test_id_is_new_only_once_across_peers() -> None:
    cache = DedupCache(10)
    assert cache.add_if_new("node1", identifier(1))
    assert not cache.add_if_new("node1", identifier(1))
    assert not cache.add_if_new("node2", identifier(1))
    assert cache.add_if_new("node2", identifier(2))


def test_full_cache_evicts_oldest_id() -> None:
    cache = DedupCache(10)
    for number in range(11):
        assert cache.add_if_new("node1", identifier(number))
    assert cache._size == 10
    assert not cache.add_if_new("node1", identifier(10))
    assert cache.add_if_new("node1", identifier(0))


def test_flood_evicts_only_ids_of_flooding_peer() -> None:
    cache = DedupCache(100)
    for number in range(20):
        cache.add_if_new("node1", identifier(number))
    for number in range(1000, 11_000):
        cache.add_if_new("hostile", identifier(number))
    assert cache._size == 100
    assert not any(cache.add_if_new("node1", identifier(number)) for number in range(20))


def test_flooding_peer_cannot_evict_id_also_delivered_by_other_peer() -> None:
    cache = DedupCache(100)
    assert cache.add_if_new("hostile", identifier(7))
    assert not cache.add_if_new("node1", identifier(7))
    for number in range(1000, 2000):
        cache.add_if_new("hostile", identifier(number))
    assert not cache.add_if_new("node2", identifier(7))


@given(deliveries=st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 40))), capacity=st.integers(1, 20))
def test_cache_is_bounded_and_has_no_false_duplicates(deliveries: list[tuple[str, int]], capacity: int) -> None:
    cache = DedupCache(capacity)
    delivered = set()
    for peer, number in deliveries:
        is_new = cache.add_if_new(peer, identifier(number))
        assert is_new or number in delivered
        delivered.add(number)
        assert cache._size <= capacity
        assert not cache.add_if_new(peer, identifier(number)) or capacity < 3
