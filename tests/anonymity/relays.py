"""An aggregator that colludes with some relays, which report who sent them each envelope (predecessor attack)."""

import random
from collections.abc import Collection

from appliance.common.ids import NodeName
from appliance.exchange.sealed.anonymous_routing import FORWARD_PROBABILITY, CrowdsRouter, ForwardToPeer


def theory(relays: int, spies: int) -> float:
    """Return the probability that the first colluder's predecessor, or else a random guess, is the author.

    The first hop is a colluder with probability ``colluders / relays``, and then its predecessor is the author. The
    predecessor of a later colluder is uniform over the honest nodes, since each hop is chosen uniformly.
    """
    honest = relays - spies
    first = spies / relays
    ever = first / (1 - FORWARD_PROBABILITY * honest / relays)
    return first + (ever - first) / honest + (1 - ever) / honest


def measured(relays: int, spies: int, updates: int, source: random.Random) -> float:
    """Return the fraction of authors that the attack identifies, on routes chosen by the real ``CrowdsRouter``."""
    names: list[NodeName] = [f"node{number}" for number in range(relays)]
    hostile, honest = names[:spies], names[spies:]
    stems = {name: CrowdsRouter(name, source) for name in names}
    right = 0
    for number in range(updates):
        author = source.choice(honest)
        right += _guess(stems, author, hostile, honest, number.to_bytes(4, "big"), source) == author
    return right / updates


def _guess(
    stems: dict[NodeName, CrowdsRouter],
    author: NodeName,
    hostile: Collection[NodeName],
    honest: list[NodeName],
    envelope_id: bytes,
    source: random.Random,
) -> NodeName:
    holder, step = author, stems[author].first_hop(stems.keys())
    while isinstance(step, ForwardToPeer):
        if step.peer in hostile:
            return holder
        holder = step.peer
        arrived = stems[holder].next_hop(envelope_id, stems.keys())
        if arrived is None:
            break
        step = arrived
    return source.choice(honest)
