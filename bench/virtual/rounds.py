"""A round on limited links. Each argument is ``trees``, or a number of sites."""

import asyncio
import contextlib
import json
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer.trainer import Trainer
from bench import invented_table
from bench.virtual.cluster import IS_0_4, ROUND_TRIP_S, running
from tests.simulated.virtual.cluster import Cluster, code_digest
from tests.simulated.virtual.connections import VirtualTransport
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.network import VirtualMesh

BYTES_PER_S = 20e6 / 8
MODEL_BYTES = 400_000
ROUNDS = 2
TREE_SITES = 5
TREE_ROWS = 6000
TREE_WARM_UP = 10
"""From this round on, trees of every depth are growing, so the histograms have their full size."""
_LAST_ROUND = 100


async def measure_trees(folder: Path) -> dict[str, float]:
    """Measure a round of boosted trees."""
    tables = tuple(Data("table", file) for file in invented_table.write_sites(TREE_ROWS, TREE_SITES, folder))
    options = {
        "label": invented_table.LABEL,
        "numbers": invented_table.FEATURES,
        "classes": ["0", "1"],
        "model": "trees",
    }
    plan = {
        "task": TaskSettings("tabular", "table", options=options),
        "data": tables[0],
        "each" if IS_0_4 else "data_per_node": tables,
    }
    # The virtual trainer of 0.4 evaluates each update as a model, which histograms are not.
    with mock.patch.object(Trainer, "evaluate", return_value=mock.Mock(accuracy=0, loss=0)):
        return await _measure(TREE_SITES, folder, TREE_WARM_UP, plan)


async def measure_model(folder: Path, sites: int) -> dict[str, float]:
    """Measure a round of a network."""
    code = Path(__file__).with_name("task")
    task = TaskSettings("padded:make", code=code_digest("padded:make", code), options={"values": MODEL_BYTES // 4})
    return await _measure(sites, folder, 1, {"task": task, "code": code})


async def _measure(sites: int, folder: Path, warm_up: int, plan: dict[str, Any]) -> dict[str, float]:
    """Return a round's time and the MB that the busiest site sends, and then its round trips without a rate limit."""
    stream_bytes: Counter[str] = Counter()
    write = VirtualTransport.write

    def counting_write(transport: VirtualTransport, content: bytes) -> None:
        stream_bytes[transport.owner] += len(content)
        write(transport, content)

    with mock.patch.object(VirtualTransport, "write", counting_write), mock.patch.object(VirtualMesh, "_pull", _pull):
        async with running(sites, folder, _LAST_ROUND, **plan) as cluster:
            cluster.network.bytes_per_s = dict.fromkeys(cluster.configs, BYTES_PER_S)
            await cluster.wait_for_round(warm_up)

            stream_bytes.clear()
            cluster.network.sent.clear()
            round_s = await _time_rounds(cluster, warm_up, ROUNDS)
            sent = cluster.network.sent + stream_bytes

            cluster.network.bytes_per_s.clear()
            unlimited_s = await _time_rounds(cluster, warm_up + ROUNDS, 1)
    return {
        "round_s": round(round_s, 2),
        "round_trips": round(unlimited_s / ROUND_TRIP_S, 1),
        "busiest_mb": round(max(sent.values()) / ROUNDS / 1e6, 2),
    }


async def _time_rounds(cluster: Cluster, after: int, rounds: int) -> float:
    """Return the mean time of the rounds that follow the one that has just ended."""
    leader = cluster.leader
    started_at = cluster.loop.time()
    await cluster.wait_for_round(after + rounds)
    assert cluster.leader == leader, "an election has distorted the time"
    assert cluster[leader]._core.lineage.head.updates == len(cluster.configs)
    return (cluster.loop.time() - started_at) / rounds


async def _pull(mesh: VirtualMesh, peer: str, request: Any) -> AsyncIterator[memoryview]:
    """Delay the request and the response, as a real link does.

    The tests charge the whole round trip to the request, which hides the latency of a response that had to wait.
    """
    network = mesh._network
    await asyncio.sleep(network.delay(mesh.node, peer))
    has_begun = False
    async with contextlib.aclosing(network.meshes[peer].transfers.blobs.serve(mesh.node, request)) as response:
        async for content in response:
            rest = memoryview(content)
            is_pending = rest[0] == 0
            if not has_begun and not is_pending:
                has_begun = True
                await asyncio.sleep(network.delay(peer, mesh.node))
            while rest:
                packet = rest[: network.packet_bytes(peer, mesh.node)]
                rest = rest[len(packet) :]
                await asyncio.sleep(network.transmit(peer, mesh.node, len(packet)) - network.loop.time())
                yield packet


def main() -> None:
    """Print the figures by case."""
    results = {}
    for case in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as folder:
            if case == "trees":
                results[case] = run_on_virtual_time(measure_trees(Path(folder)))
            else:
                results[case] = run_on_virtual_time(measure_model(Path(folder), int(case)))
    print(json.dumps(results))


if __name__ == "__main__":
    main()
