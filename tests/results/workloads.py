"""The workloads whose cost ``work_counts.csv`` records. Each takes a directory and a number of sites."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import numpy as np

from appliance.dp_sgd.secure_random import SecureRandom
from appliance.node.node import TICK_S, RunningNode
from appliance.protocol.settings import Consensus, Delivery, Privacy, Rounds
from appliance.trainer.trainer import Trainer
from tests.results.work_meter import ROUND_TRIP_S, Meter
from tests.simulated.virtual import cluster as virtual
from tests.simulated.virtual import threads
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import LARGE_TOY, Cluster
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.tables import table_plan

ROUNDS = 2
IDLE_S = 2
TREE_COLUMNS = 10


def _ignore(*_: object) -> None:
    pass


@contextlib.asynccontextmanager
async def _metered(folder: Path, sites: int, last: int = 100, **plan: Any) -> AsyncIterator[tuple[Cluster, Meter]]:
    """Run a cluster with the product's timers, and without the invariant checks, which would count as its work."""
    plan.setdefault("privacy", Privacy("sum", site_metrics="shared"))
    rounds = Rounds(last=last, interval_s=0.0, quorum=sites)
    meter = Meter()

    with (
        mock.patch.multiple(virtual, TICK_S=TICK_S, CHECK_INTERVAL_S=ROUND_TRIP_S / 10, DurabilityChecker=_ignore),
        mock.patch.object(threads, "JOB_DELAY_S", 1e-5),
        mock.patch.object(virtual.Observer, "watch", _ignore),
        mock.patch.multiple(virtual.Invariants, watch=_ignore, check=_ignore),
        mock.patch.object(virtual.Disks, "patched", meter.installed),
    ):
        async with virtual.running(
            folder, nodes=sites, start=False, consensus=Consensus(), rounds=rounds, **plan
        ) as cluster:
            cluster.invariants.effects.watch = _ignore
            # A little jitter, because the event loop does not order simultaneous events.
            cluster.network.delay_s = (ROUND_TRIP_S / 2, ROUND_TRIP_S / 2 * 1.001)
            if "data" not in plan:
                add_tables(cluster)
            cluster.start()
            yield cluster, meter


async def training_round(folder: Path, sites: int, warm_up: int = 1, **plan: Any) -> dict[str, float]:
    """One round in which all sites take part."""
    async with _metered(folder, sites, **plan) as (cluster, meter):
        await cluster.wait_for_round(warm_up)
        counts = await meter.measure(cluster, cluster.wait_for_round(warm_up + ROUNDS), ROUNDS)
        assert cluster[cluster.leader]._core.lineage.head.updates == sites
        return counts


async def tree_round(folder: Path, sites: int) -> dict[str, float]:
    """One round of boosted trees, once trees of every depth are growing."""
    plan = table_plan(folder, TREE_COLUMNS, sites=sites, model="trees")
    with (
        # Noise would change the splits, and with them the size of the histograms.
        mock.patch.object(SecureRandom, "normal", lambda _, count: np.zeros(count)),
        # The virtual trainer evaluates each update as a model, which histograms are not.
        mock.patch.object(Trainer, "evaluate", return_value=mock.Mock(accuracy=0, loss=0)),
    ):
        return await training_round(folder, sites, warm_up=8, **plan)


async def whole_analysis(folder: Path, sites: int) -> dict[str, float]:
    """An analysis of three sums, from its start to its result."""
    study = analysis(rounds=Rounds(interval_s=0.0))
    async with _metered(folder, sites, last=1) as (cluster, meter):
        await _wait_until_idle(cluster)
        core = cluster[cluster.leader]._core

        async def analyze() -> None:
            await start(cluster, cluster.leader, study)
            await cluster.until(lambda: core.studies.by_name[study.name].progress.analysis.has_result)

        return await meter.measure(cluster, analyze())


async def idle_second(folder: Path, sites: int, studies: int = 1) -> dict[str, float]:
    """One second without an active study. The leader has ``studies`` finished ones, and the followers have one."""
    async with _metered(folder, sites, last=1) as (cluster, meter):
        await _wait_until_idle(cluster)
        copy_studies(cluster[cluster.leader], studies)
        await cluster.run(1)
        return await meter.measure(cluster, asyncio.sleep(IDLE_S), IDLE_S)


@contextlib.asynccontextmanager
async def idle_cluster(folder: Path, sites: int, studies: int) -> AsyncIterator[tuple[Cluster, Meter]]:
    """Run a cluster in which every node has ``studies`` finished studies."""
    async with _metered(folder, sites, last=1) as (cluster, meter):
        await _wait_until_idle(cluster)
        for node in cluster.up.values():
            copy_studies(node, studies)
        await cluster.run(1)
        yield cluster, meter


async def _wait_until_idle(cluster: Cluster) -> None:
    leader = cluster[await cluster.wait_for_leader()]
    await cluster.until(lambda: [each.state for each in leader._core.studies.by_name.values()] == ["finished"])
    await cluster.run(1)


def copy_studies(node: RunningNode, count: int) -> None:
    """Copy each of a node's studies until it has ``count`` of each. To run as many would take minutes."""
    studies = node._core.studies
    state = msgspec.msgpack.decode(studies.encode())
    originals = list(state["studies"])
    for number in range(1, count):
        for original in originals:
            definition = {**original["study"], "name": f"{original['study']['name']}-{number}"}
            state["studies"].append({**original, "study": definition})
    node._core.studies = type(studies).decode(msgspec.msgpack.encode(state))

    # A node follows the readiness of the studies that it has seen unfinished.
    node._monitor.readiness._states = dict(node._core.studies.by_name)


WORKLOADS: dict[str, Callable[..., Any]] = {
    "small_round": training_round,
    "large_round": functools.partial(training_round, warm_up=2, task=LARGE_TOY),
    "sealed_round": functools.partial(
        training_round, privacy=Privacy("sealed", trusted_sites=True), delivery=Delivery(window_s=0.0)
    ),
    "tree_round": tree_round,
    "analysis": whole_analysis,
    "idle_second": idle_second,
    "idle_100_studies": functools.partial(idle_second, studies=100),
}
