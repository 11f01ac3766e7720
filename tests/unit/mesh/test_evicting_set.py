"""``EvictingSet``: the limits always hold, and the oldest items are evicted first."""

from hypothesis import given
from hypothesis import strategies as st

from appliance.mesh.limits import EvictingSet


def test_full_group_evicts_its_oldest_item() -> None:
    room: EvictingSet[str] = EvictingSet(per_group=2)
    assert room.add("a1", "a") == room.add("b1", "b") == room.add("a2", "a") == []
    assert room.add("a3", "a") == ["a1"]
    assert list(room) == ["b1", "a2", "a3"]


def test_full_set_evicts_oldest_item_overall() -> None:
    room: EvictingSet[str] = EvictingSet(per_group=2, total=3)
    for name in ("a1", "b1", "a2"):
        room.add(name, name[0])
    assert room.add("c1", "c") == ["a1"]
    assert list(room) == ["b1", "a2", "c1"]


def test_full_group_does_not_evict_from_other_groups() -> None:
    room: EvictingSet[str] = EvictingSet(per_group=2, total=3)
    for name in ("b1", "a1", "a2"):
        room.add(name, name[0])
    assert room.add("a3", "a") == ["a1"]
    assert list(room) == ["b1", "a2", "a3"]


def test_eviction_counts_sizes_and_oversized_item_evicts_all_others() -> None:
    room: EvictingSet[str] = EvictingSet(per_group=10)
    room.add("first", "a", 4)
    room.add("second", "a", 4)
    assert room.add("third", "a", 5) == ["first"]
    assert room.add("greatest", "a", 99) == ["second", "third"]
    assert list(room) == ["greatest"]


def test_add_and_discard_are_idempotent() -> None:
    room: EvictingSet[str] = EvictingSet(per_group=2)
    room.add("a1", "a")
    room.add("a1", "a")
    room.add("a2", "a")
    assert len(room) == 2
    room.discard("a1")
    room.discard("a1")
    assert room.add("a3", "a") == []


@given(
    operations=st.lists(st.tuples(st.integers(0, 30), st.integers(0, 3), st.integers(1, 5), st.booleans())),
    per_group=st.none() | st.integers(5, 12),
    total=st.none() | st.integers(5, 25),
)
def test_limits_hold_and_eviction_is_minimal(
    operations: list[tuple[int, int, int, bool]], per_group: int | None, total: int | None
) -> None:
    room: EvictingSet[int] = EvictingSet(per_group=per_group, total=total)
    inside: dict[int, tuple[int, int]] = {}
    for guest, group, size, goes in operations:
        if goes:
            room.discard(guest)
            inside.pop(guest, None)
            continue
        inside.pop(guest, None)
        before = dict(inside)
        shown_out = room.add(guest, group, size)
        for gone in shown_out:
            del inside[gone]
        inside[guest] = group, size
        assert list(room) == list(inside)
        sizes = [held for _, held in inside.values()]
        of_group = [held for other, held in inside.values() if other == group]
        assert per_group is None or sum(of_group) <= per_group
        assert total is None or sum(sizes) <= total
        # Eviction is minimal: keeping the last evicted item would exceed a limit.
        if shown_out:
            last_group, last_size = before[shown_out[-1]]
            breaks_group = per_group is not None and last_group == group and sum(of_group) + last_size > per_group
            breaks_total = total is not None and sum(sizes) + last_size > total
            assert breaks_group or breaks_total
