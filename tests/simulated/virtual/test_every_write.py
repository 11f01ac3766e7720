"""A node crashes at a write during its first rounds and restarts: it keeps all acknowledged state, and rounds continue.

A sample of the writes is tested, or all of them with ``P2PFL_EVERY_WRITE=1``. At each crash, ``durability`` compares
the acknowledged state with the disk.
"""

import os
from pathlib import Path
from typing import Any

import pytest

from appliance.common.ids import NodeName
from appliance.protocol.settings import Delivery
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time, run_on_virtual_time

WRITES = 120
"""The number of write points from a node's start to its second round."""

STRIDE = 1 if os.environ.get("P2PFL_EVERY_WRITE") else 20

PLAN: dict[str, Any] = {"nodes": 3, "compact_after": 4, "delivery": Delivery(window_s=0.05, compression="int8")}


@pytest.fixture(scope="module")
def first_leader(tmp_path_factory: pytest.TempPathFactory) -> NodeName:
    """Return the first leader. All runs share a seed, so they are identical until the crash."""

    async def find() -> NodeName:
        async with running(tmp_path_factory.mktemp("first"), **PLAN) as cluster:
            return await cluster.wait_for_leader()

    return run_on_virtual_time(find())


@pytest.mark.parametrize("write", range(1, WRITES, STRIDE))
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
@on_virtual_time
async def test_node_recovers_from_crash_at_write(
    tmp_path: Path, first_leader: NodeName, leads: bool, write: int
) -> None:
    async with running(tmp_path, **PLAN) as cluster:
        name = first_leader if leads else min(cluster.configs.keys() - {first_leader})
        cluster.processes[name].disk.crash_at = write
        await cluster.until(lambda: name not in cluster.processes)
        assert cluster.invariants.leaders.get(1, first_leader) == first_leader
        cluster.start(name)
        await cluster.wait_for_round(max(len(cluster.lineage), 1) + 1)  # the first round may precede its approval
        await cluster.until(lambda: not cluster.faults())
        cluster.observer.check_residuals(cluster.lineage, cluster.up)
        assert cluster.lineage[-1].updates == 3
