"""Runs rounds of complete nodes on virtual time, and records the aggregator's view."""

import tempfile
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from random import Random

from appliance.common.ids import NodeName
from appliance.common.settings import Delivery, Rounds
from appliance.exchange.sealed.anonymous_routing import DeliverToLeader
from tests.virtual.cluster import running
from tests.virtual.loop import run_on_virtual_time
from tests.virtual.observer import Delivered

Training = Callable[[Random, NodeName], float]

LOOKS_EVERY_S = 5.0
DEADLINE_S = 60.0
"""Long enough for the slowest node: an update sent after the aggregator's last call arrives alone, which exposes it."""


def even(source: Random, node: NodeName) -> float:
    """Return a training time in seconds, for machines of equal speed."""
    return source.uniform(0.3, 0.45)


def uneven(source: Random, node: NodeName) -> float:
    """Return a training time in seconds, for machines of different speeds: node3 is always slower than node2."""
    return (0.3 + 0.15 * int(node.removeprefix("node"))) * source.uniform(0.95, 1.05)


@dataclass(frozen=True)
class Setting:
    """The parameters of one experiment.

    Attributes:
        anonymous_routing: updates take an anonymous route; otherwise they go straight to the aggregator.
        broadcast: the last node of the route sends to all nodes; otherwise only to the aggregator.
        window_s: updates are released together, within this time; with 0, each as soon as it is ready.
    """

    nodes: int
    stems: bool
    broadcasts: bool
    window_s: float
    training_s: Training


class _NoStem:
    """A router that delivers every update directly."""

    def first_hop(self, relays: Collection[NodeName]) -> DeliverToLeader:
        return DeliverToLeader()


def observe(setting: Setting, updates: int, seed: int) -> list[Delivered]:
    """Return the aggregators' view of ``updates`` updates, in order: each member's first envelope per round."""
    with tempfile.TemporaryDirectory(prefix="anonymity.") as folder:
        return run_on_virtual_time(_observe(setting, updates, seed, Path(folder)))


async def _observe(setting: Setting, updates: int, seed: int, folder: Path) -> list[Delivered]:
    delivery = Delivery(mode="broadcast" if setting.broadcasts else "direct", window_s=setting.window_s)
    async with running(
        folder,
        nodes=setting.nodes,
        seed=seed,
        training_s=setting.training_s,
        rounds=Rounds(interval_s=0.0, deadline_s=DEADLINE_S),
        delivery=delivery,
    ) as cluster:
        await cluster.until(lambda: len(cluster.up) == setting.nodes)
        if not setting.stems:
            for node in cluster.up.values():
                vars(node._dispatcher._sender)["_router"] = _NoStem()
        seen: dict[tuple[int, NodeName, NodeName], Delivered] = {}
        while len(seen) < updates:
            await cluster.run(LOOKS_EVERY_S)
            for delivered in cluster.witness.deliveries:
                seen.setdefault((delivered.round, delivered.leader, delivered.author), delivered)
            cluster.witness.deliveries.clear()
        return list(seen.values())[:updates]
