"""``EvictingSet``: the limits always hold, and the oldest items are evicted first."""

from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.mesh.limits import EvictingSet


def test_full_group_evicts_its_oldest_item() -> None:
    items: EvictingSet[str] = EvictingSet(per_group=2)
    assert items.add("a1", "a") == items.add("b1", "b") == items.add("a2", "a") == []
    assert items.add("a3", "a") == ["a1"]
    assert list(items) == ["b1", "a2", "a3"]


def test_full_set_evicts_oldest_item_overall() -> None:
    items: EvictingSet[str] = EvictingSet(per_group=2, total=3)
    for name in ("a1", "b1", "a2"):
        items.add(name, name[0])
    assert items.add("c1", "c") == ["a1"]
    assert list(items) == ["b1", "a2", "c1"]


def test_full_group_does_not_evict_from_other_groups() -> None:
    items: EvictingSet[str] = EvictingSet(per_group=2, total=3)
    for name in ("b1", "a1", "a2"):
        items.add(name, name[0])
    assert items.add("a3", "a") == ["a1"]
    assert list(items) == ["b1", "a2", "a3"]


def test_eviction_counts_sizes_and_oversized_item_evicts_all_others() -> None:
    items: EvictingSet[str] = EvictingSet(per_group=10)
    items.add("first", "a", 4)
    items.add("second", "a", 4)
    assert items.add("third", "a", 5) == ["first"]
    assert items.add("greatest", "a", 99) == ["second", "third"]
    assert list(items) == ["greatest"]


def test_add_and_discard_are_idempotent() -> None:
    items: EvictingSet[str] = EvictingSet(per_group=2)
    items.add("a1", "a")
    items.add("a1", "a")
    items.add("a2", "a")
    assert len(list(items)) == 2
    items.discard("a1")
    items.discard("a1")
    assert items.add("a3", "a") == []


@given(
    operations=st.lists(st.tuples(st.integers(0, 30), st.integers(0, 3), st.integers(1, 5), st.booleans())),
    per_group=st.none() | st.integers(5, 12),
    total=st.none() | st.integers(5, 25),
)
def test_limits_hold_and_eviction_is_minimal(
    operations: list[tuple[int, int, int, bool]], per_group: int | None, total: int | None
) -> None:
    items: EvictingSet[int] = EvictingSet(per_group=per_group, total=total)
    expected: dict[int, tuple[int, int]] = {}
    for item, group, size, is_discard in operations:
        if is_discard:
            items.discard(item)
            expected.pop(item, None)
            continue
        expected.pop(item, None)
        before = dict(expected)
        evicted = items.add(item, group, size)
        for evicted_item in evicted:
            del expected[evicted_item]
        expected[item] = group, size
        assert list(items) == list(expected)
        sizes = [item_size for _, item_size in expected.values()]
        group_sizes = [item_size for other, item_size in expected.values() if other == group]
        assert per_group is None or sum(group_sizes) <= per_group
        assert total is None or sum(sizes) <= total
        # Eviction is minimal: keeping the last evicted item would exceed a limit.
        if evicted:
            last_group, last_size = before[evicted[-1]]
            breaks_group = per_group is not None and last_group == group and sum(group_sizes) + last_size > per_group
            breaks_total = total is not None and sum(sizes) + last_size > total
            assert breaks_group or breaks_total
