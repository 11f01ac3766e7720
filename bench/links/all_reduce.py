"""Times an all-reduce with equal shards on plain TCP, without any computation. It runs itself at every site."""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import Sequence

from appliance.common.errors import OperatorError
from bench.links.network import SiteNamespace

_PORT = 5202
_READ_BUFFER_BYTES = 1 << 19


def measure_all_reduce_s(
    sites: Sequence[SiteNamespace], megabytes: float, *, warm_up: int, rounds: int, timeout_s: float
) -> float:
    """Return the mean time of a round after the warm-up. All sites must accept connections."""
    shard_bytes = round(megabytes * 1e6 / len(sites))
    pipe = subprocess.PIPE
    with contextlib.ExitStack() as stack:
        processes = []
        for site in sites:
            # Each site begins with its successor, so that no site is the first receiver of all others.
            peers = [*sites[site.index + 1 :], *sites[: site.index]]
            arguments = (shard_bytes, warm_up, rounds, site.address, *(peer.address for peer in peers))
            command = site.command(sys.executable, "-m", __name__, *arguments)
            process = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
            stack.callback(process.kill)
            processes.append(process)

        for process in processes:
            if not process.stdout.readline():
                raise OperatorError("the all-reduce on plain TCP did not start")
        for process in processes:
            print("all sites listen", file=process.stdin, flush=True)
        try:
            outputs = [process.communicate(timeout=timeout_s)[0] for process in processes]
        except subprocess.TimeoutExpired:
            raise OperatorError(f"the all-reduce on plain TCP took more than {timeout_s:.0f} s") from None
    if not all(outputs):
        raise OperatorError("the all-reduce on plain TCP failed")
    return max(map(float, outputs))


async def _run_site(shard_bytes: int, warm_up: int, rounds: int, address: str, peers: Sequence[str]) -> None:
    accepted = asyncio.Queue()
    await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), address, _PORT, limit=_READ_BUFFER_BYTES)
    print("listening", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    outbound = [await asyncio.open_connection(peer, _PORT) for peer in peers]
    inbound = [await accepted.get() for _ in peers]

    async def exchange(size: int) -> None:
        for _, writer in outbound:
            writer.write(bytes(size))
        await asyncio.gather(*(reader.readexactly(size) for reader, _ in inbound))

    async def run_rounds(count: int) -> None:
        for _ in range(count):
            await exchange(shard_bytes)  # reduce-scatter
            await exchange(shard_bytes)  # all-gather
            await exchange(1)  # a round ends for all sites together, as with a commit

    await run_rounds(warm_up)
    start = time.monotonic()
    await run_rounds(rounds)
    print((time.monotonic() - start) / rounds, flush=True)
    for _, writer in (*outbound, *inbound):
        writer.close()
        await writer.wait_closed()


if __name__ == "__main__":
    asyncio.run(_run_site(*map(int, sys.argv[1:4]), sys.argv[4], sys.argv[5:]))
