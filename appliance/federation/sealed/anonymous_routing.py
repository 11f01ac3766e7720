"""Anonymous routing: an envelope takes a random path through peers before one of them delivers it. No I/O.

The aggregator sees who delivers an envelope, so direct delivery would reveal the sender. The routing follows Reiter and
Rubin 1998, "Crowds: Anonymity for Web Transactions", section 3, and corresponds to the stem phase of Bojja
Venkatakrishnan et al. 2017, "Dandelion". Every hop, including the first, is chosen uniformly among all relays,
*including the node that chooses*. Each position on the path, including the last, is thus independent of the sender, and
an aggregator that colludes with no relay learns nothing from it. If nodes excluded themselves, the sender would be less
likely than others to deliver, which would leak information.

After each hop, the path continues with probability ``FORWARD_PROBABILITY``. There is no hop counter, because it would
tell a relay how close the sender is. A relay that colludes with the aggregator does learn more than the aggregator
alone; docs/internals/threats.md has figures.
"""

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass
from random import Random

from appliance.common.ids import NodeName

FORWARD_PROBABILITY = 0.5
"""The probability of another hop. A path has two hops on average, which takes 2 - 2/N sends among N relays."""

MAX_VISITS = 4
"""The number of times that one envelope may pass through a node. A random path sometimes revisits a node, but the limit
stops a malicious member from loading others by replaying an envelope forever.
"""

_MAX_TRACKED_ENVELOPES = 4096


@dataclass(frozen=True, slots=True)
class ForwardToPeer:
    """Forward the envelope to this peer."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class DeliverToLeader:
    """End the path and deliver the envelope to the leader."""


NextHop = ForwardToPeer | DeliverToLeader


class CrowdsRouter:
    """Chooses the next hop for envelopes that this node sends or forwards.

    Args:
        rng: must be unpredictable to others; ``random.SystemRandom`` in production.
    """

    def __init__(self, node: NodeName, rng: Random) -> None:
        self._node = node
        self._rng = rng
        self._visits: OrderedDict[bytes, int] = OrderedDict()

    def first_hop(self, relays: Collection[NodeName]) -> NextHop:
        """Choose the first hop for one of this node's own envelopes.

        Args:
            relays: the reachable members, including this node. The leader must be excluded, or it could receive the
                envelope straight from the sender.
        """
        return self._choose_hop(relays)

    def next_hop(self, envelope_id: bytes, relays: Collection[NodeName]) -> NextHop | None:
        """Choose the next hop for an envelope from a peer. Return None if it has exceeded ``MAX_VISITS``."""
        self._visits[envelope_id] = self._visits.get(envelope_id, 0) + 1
        self._visits.move_to_end(envelope_id)
        if len(self._visits) > _MAX_TRACKED_ENVELOPES:
            self._visits.popitem(last=False)
        if self._visits[envelope_id] > MAX_VISITS:
            return None

        if self._rng.random() < FORWARD_PROBABILITY:
            return self._choose_hop(relays)
        return DeliverToLeader()

    def _choose_hop(self, relays: Collection[NodeName]) -> NextHop:
        """Choose a relay uniformly. If the choice is this node, it continues or ends the path as any relay would."""
        choices = sorted({*relays, self._node})
        while True:
            chosen = self._rng.choice(choices)
            if chosen != self._node:
                return ForwardToPeer(chosen)
            if self._rng.random() >= FORWARD_PROBABILITY:
                return DeliverToLeader()
