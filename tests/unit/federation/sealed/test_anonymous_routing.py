"""Anonymous routing (Crowds): the relay that delivers an envelope reveals nothing about its origin."""

import random
from collections import Counter

import pytest

from appliance.federation.sealed.anonymous_routing import MAX_VISITS, CrowdsRouter, DeliverToLeader, ForwardToPeer

RELAYS = frozenset({"node1", "node2", "node3", "node4"})


def walk(origin: str, seed: int, relays: frozenset[str] = RELAYS) -> list[str]:
    """Return one envelope's route, from its author to the node that delivers it."""
    rng = random.Random(seed)
    routers = {name: CrowdsRouter(name, rng) for name in relays | {origin}}
    route = [origin]
    step = routers[origin].first_hop(relays)
    while isinstance(step, ForwardToPeer):
        assert step.peer != route[-1], "an envelope is never sent to its sender"
        route.append(step.peer)
        arrived = routers[step.peer].next_hop(b"id", relays)
        assert arrived is not None or route.count(step.peer) > MAX_VISITS
        if arrived is None:
            break
        step = arrived
    return route


def test_exit_relay_is_uniform_for_any_origin() -> None:
    count = 4000
    for origin in ("node1", "node3"):
        delivered = Counter(walk(origin, seed)[-1] for seed in range(count))
        assert delivered.keys() == RELAYS
        # 4 standard deviations of a binomial with p = 1/4.
        assert all(abs(times - count / 4) < 4 * (count * 0.25 * 0.75) ** 0.5 for times in delivered.values())


def test_route_averages_two_hops_including_local_ones() -> None:
    count = 4000
    sends = sum(len(walk("node1", seed)) - 1 for seed in range(count))
    assert sends / count == pytest.approx(2 - 2 / len(RELAYS), rel=0.05)


def test_only_relay_delivers_directly_to_leader() -> None:
    assert CrowdsRouter("node1", random.Random(1)).first_hop({"node1"}) == DeliverToLeader()


def test_update_from_non_voter_can_exit_at_any_relay() -> None:
    # A member that is not a voter yet may deliver its own update, like any other member.
    delivered = Counter(walk("node9", seed)[-1] for seed in range(1000))
    assert delivered.keys() >= RELAYS


def test_repeated_envelope_is_dropped_after_max_visits() -> None:
    router = CrowdsRouter("node1", random.Random(1))
    steps = [router.next_hop(b"same", RELAYS) for _ in range(MAX_VISITS + 3)]
    assert None not in steps[:MAX_VISITS]
    assert steps[MAX_VISITS:] == [None] * 3
    assert router.next_hop(b"another", RELAYS) is not None


def test_router_memory_is_bounded() -> None:
    router = CrowdsRouter("node1", random.Random(1))
    for number in range(10_000):
        router.next_hop(number.to_bytes(4, "big"), RELAYS)
    assert len(router._visits) == 4096
