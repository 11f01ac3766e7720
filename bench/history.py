"""Measures how the CPU time of idle nodes grows with the number of finished studies.

    python -m bench.history [--studies 1 300 1000] [--sites 5] [--seconds 20]

Whole nodes run on virtual time, so the figures omit the cost of sockets and TLS. The finished studies are copies of
one study, and share its models. Prints JSON: the leader's CPU time per idle second, and its ratio to the first case.
"""

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path
from unittest import mock

from tests.results.workloads import idle_cluster
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.node_process import current_process


async def measure(folder: Path, sites: int, studies: int, seconds: float) -> float:
    """Return the CPU milliseconds of the leader's event loop for each idle second."""
    async with idle_cluster(folder, sites, studies) as (cluster, _):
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
            await asyncio.sleep(seconds)
        return 1000 * total_s / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--studies", type=int, nargs="+", default=[1, 300, 1000], help="the numbers of studies")
    parser.add_argument("--sites", type=int, default=5, help="the cluster's size")
    parser.add_argument("--seconds", type=float, default=20, help="the virtual seconds of each measurement")
    options = parser.parse_args()

    results = []
    for studies in options.studies:
        with tempfile.TemporaryDirectory() as folder:
            cpu_ms = run_on_virtual_time(measure(Path(folder), options.sites, studies, options.seconds))
        results.append({"studies": studies, "cpu_ms": round(cpu_ms, 2)})

    for result in results:
        result["ratio"] = round(result["cpu_ms"] / results[0]["cpu_ms"], 2)
    print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
