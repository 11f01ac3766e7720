"""Runs rounds of complete nodes on virtual time, and records the aggregator's view."""

import tempfile
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from random import Random

from appliance.common.ids import NodeName
from appliance.federation.sealed.anonymous_routing import DeliverToLeader
from appliance.protocol.settings import Delivery, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.observer import Delivered

TrainingTime = Callable[[Random, NodeName], float]

POLL_INTERVAL_S = 5.0
DEADLINE_S = 60.0
"""Long enough for the slowest node: an update sent after the aggregator's last call arrives alone, which exposes it."""
LATENCY_STEP_S = 0.02


def equal_speeds(rng: Random, node: NodeName) -> float:
    """Return a training time in seconds, for machines of equal speed."""
    return rng.uniform(0.3, 0.45)


def unequal_speeds(rng: Random, node: NodeName) -> float:
    """Return a training time in seconds, for machines of different speeds: node3 is always slower than node2."""
    return (0.3 + 0.15 * int(node.removeprefix("node"))) * rng.uniform(0.95, 1.05)


def _unequal_latency(sender: NodeName, receiver: NodeName) -> float:
    """Return the added latency between two nodes: node3's link is always slower than node2's."""
    numbers = (int(node.removeprefix("node")) for node in (sender, receiver))
    return LATENCY_STEP_S * sum(numbers)


@dataclass(frozen=True)
class Experiment:
    """The parameters of one experiment.

    Attributes:
        anonymous_routing: updates take an anonymous route; otherwise they go straight to the aggregator.
        window_s: updates are released together, within this time; with 0, each as soon as the round opens.
    """

    nodes: int
    anonymous_routing: bool
    window_s: float
    training_s: TrainingTime


class _DirectRouter:
    """A router that delivers every update directly."""

    def first_hop(self, relays: Collection[NodeName]) -> DeliverToLeader:
        return DeliverToLeader()


def observe(experiment: Experiment, updates: int, seed: int) -> list[Delivered]:
    """Return the aggregators' view of ``updates`` updates, in order: each member's first envelope per round."""
    with tempfile.TemporaryDirectory(prefix="anonymity.") as directory:
        return run_on_virtual_time(_observe(experiment, updates, seed, Path(directory)))


async def _observe(experiment: Experiment, updates: int, seed: int, directory: Path) -> list[Delivered]:
    delivery = Delivery(window_s=experiment.window_s)
    async with running(
        directory,
        nodes=experiment.nodes,
        seed=seed,
        training_s=experiment.training_s,
        rounds=Rounds(interval_s=0.0, deadline_s=DEADLINE_S),
        delivery=delivery,
    ) as cluster:
        await cluster.until(lambda: len(cluster.up) == experiment.nodes)
        delay = cluster.network.delay
        cluster.network.delay = lambda sender, receiver: delay(sender, receiver) + _unequal_latency(sender, receiver)
        if not experiment.anonymous_routing:
            for node in cluster.up.values():
                vars(node._dispatcher._sender)["_router"] = _DirectRouter()
        observed: dict[tuple[int, NodeName, NodeName], Delivered] = {}
        while len(observed) < updates:
            await cluster.run(POLL_INTERVAL_S)
            for delivered in cluster.observer.deliveries:
                observed.setdefault((delivered.round, delivered.leader, delivered.author), delivered)
            cluster.observer.deliveries.clear()
        return list(observed.values())[:updates]
