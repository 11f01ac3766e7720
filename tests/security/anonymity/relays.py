"""An aggregator that colludes with some relays, which report who sent them each envelope (predecessor attack)."""

import random
from collections.abc import Collection

from appliance.common.ids import NodeName
from appliance.federation.sealed.anonymous_routing import FORWARD_PROBABILITY, CrowdsRouter, ForwardToPeer


def expected_success_rate(relays: int, colluders: int) -> float:
    """Return the probability that the first colluder's predecessor, or else a random guess, is the author.

    The first hop is a colluder with probability ``colluders / relays``, and then its predecessor is the author. The
    predecessor of a later colluder is uniform over the honest nodes, since each hop is chosen uniformly.
    """
    honest = relays - colluders
    p_first_hop = colluders / relays
    p_any_hop = p_first_hop / (1 - FORWARD_PROBABILITY * honest / relays)
    return p_first_hop + (p_any_hop - p_first_hop) / honest + (1 - p_any_hop) / honest


def measure_success_rate(relays: int, colluders: int, updates: int, rng: random.Random) -> float:
    """Return the fraction of authors that the attack identifies, on routes chosen by the real ``CrowdsRouter``."""
    names: list[NodeName] = [f"node{number}" for number in range(relays)]
    colluding, honest = names[:colluders], names[colluders:]
    routers = {name: CrowdsRouter(name, rng) for name in names}
    correct = 0
    for number in range(updates):
        author = rng.choice(honest)
        correct += _guess(routers, author, colluding, honest, number.to_bytes(4, "big"), rng) == author
    return correct / updates


def _guess(
    routers: dict[NodeName, CrowdsRouter],
    author: NodeName,
    colluding: Collection[NodeName],
    honest: list[NodeName],
    envelope_id: bytes,
    rng: random.Random,
) -> NodeName:
    current, hop = author, routers[author].first_hop(routers.keys())
    while isinstance(hop, ForwardToPeer):
        if hop.peer in colluding:
            return current
        current = hop.peer
        next_hop = routers[current].next_hop(envelope_id, routers.keys())
        if next_hop is None:
            break
        hop = next_hop
    return rng.choice(honest)
