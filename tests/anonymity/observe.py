"""Rounds of whole nodes on virtual time, seen from where the leader stands."""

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
"""Long enough for the slowest: who finishes after the leader's last call comes alone, and is known by that."""


def even(source: Random, node: NodeName) -> float:
    """Return how long a training takes where all machines are alike, in seconds."""
    return source.uniform(0.3, 0.45)


def uneven(source: Random, node: NodeName) -> float:
    """Return how long a training takes where each machine has a speed of its own, in seconds: node3 always takes longer
    than node2, and the leader knows that."""
    return (0.3 + 0.15 * int(node.removeprefix("node"))) * source.uniform(0.95, 1.05)


@dataclass(frozen=True)
class Setting:
    """What is tried.

    Attributes:
        stems: updates go along a stem; else straight to the leader.
        broadcasts: the node at the stem's end sends to all; else to the leader alone.
        window_s: updates leave together, within this time; 0: each when it is finished.
    """

    nodes: int
    stems: bool
    broadcasts: bool
    window_s: float
    training_s: Training


class _NoStem:
    """Hands everything in at once."""

    def begin(self, relays: Collection[NodeName]) -> DeliverToLeader:
        return DeliverToLeader()


def observe(setting: Setting, updates: int, seed: int) -> list[Delivered]:
    """Return what leaders see of so many updates: of each member's the first envelope of a round, in order."""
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
