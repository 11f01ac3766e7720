"""The CPU time of an idle leader. The arguments are the numbers of finished studies."""

import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import msgspec

from appliance.node.node import RunningNode
from bench.virtual.cluster import IS_0_4, running
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.node_process import current_process

SITES = 5
ROUNDS = 4
SETTLING_S = 2
MEASURED_S = 20


def _copy_study(node: RunningNode, count: int) -> None:
    """Copy a node's only study until it has ``count``. To run as many would take too long."""
    studies = node._core.studies
    state = msgspec.msgpack.decode(studies.encode())
    [first] = state["studies"]
    for number in range(1, count):
        definition = {**first["study"], "name": f"copy{number}"}
        state["studies"].append({**first, "study": definition})
    copied = type(studies).decode(msgspec.msgpack.encode(state))
    if IS_0_4:
        studies.by_name = copied.by_name
    else:
        node._core.studies = copied
        # A node follows the readiness of the studies that it has seen unfinished.
        node._monitor.readiness._states = dict(copied.by_name)


async def measure(folder: Path, studies: int) -> float:
    """Return the CPU milliseconds of the leader's event loop for each idle second. Only the leader gets the copies."""
    async with running(SITES, folder, ROUNDS) as cluster:
        leader = cluster[cluster.leader]
        await cluster.until(lambda: [each.state for each in leader._core.studies.by_name.values()] == ["finished"])
        await asyncio.sleep(SETTLING_S)
        _copy_study(leader, studies)
        await asyncio.sleep(SETTLING_S)
        cpu_s = await _time_leader(cluster)
        assert len(leader._core.studies.by_name) == studies
        return 1000 * cpu_s / MEASURED_S


async def _time_leader(cluster: Cluster) -> float:
    leader = cluster.processes[cluster.leader]
    run_callback = asyncio.Handle._run
    total_s = 0.0

    def timed(handle: asyncio.Handle) -> None:
        nonlocal total_s
        started = time.thread_time()
        run_callback(handle)
        if handle._context is not None and handle._context.get(current_process) is leader:
            total_s += time.thread_time() - started

    with mock.patch.object(asyncio.Handle, "_run", timed):
        await asyncio.sleep(MEASURED_S)
    return total_s


def main() -> None:
    """Print the CPU time by case, and its ratio to the first case."""
    cpu_ms = {}
    for studies in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as folder:
            cpu_ms[studies] = run_on_virtual_time(measure(Path(folder), int(studies)))

    first_ms = cpu_ms[sys.argv[1]]
    results = {case: {"cpu_ms": round(ms, 2), "ratio": round(ms / first_ms, 2)} for case, ms in cpu_ms.items()}
    print(json.dumps(results))


if __name__ == "__main__":
    main()
