"""The time of a second study, alone and beside a first one. The arguments are the cases."""

import contextlib
import json
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from msgspec.structs import replace

from appliance.protocol.settings import Privacy, Training
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.site_faults import slow_down_training
from tests.simulated.virtual.table_studies import CONSENSUS, is_finished, prepare_sites, slow_ticks, study

NODES = 6
SLOW_SITE = "node2"
SLOW_ROUND_S = 100.0
HEAD_START_S = 15.0
SCRIPT_START_S = 3.0
SCRIPT_ROUNDS = 30
MAX_TRAINING_S = 10_000.0
TIMEOUT_S = 1500.0


def _at_sites(*numbers: int) -> Privacy:
    return Privacy("sum", sites=tuple(f"node{number}" for number in numbers))


FIRST = study("first", last=5, privacy=_at_sites(0, 1, 2), max_training_s=MAX_TRAINING_S)
SECOND = {
    "count": study("second", "count", privacy=_at_sites(0, 1, 2)),
    "other-sites": study("second", last=10, privacy=_at_sites(3, 4, 5), max_training_s=MAX_TRAINING_S),
    "fast-sites": study("second", last=10, privacy=_at_sites(0, 1, 3), max_training_s=MAX_TRAINING_S),
}


@contextlib.asynccontextmanager
async def _idle_cluster(nodes: int) -> AsyncIterator[Cluster]:
    with tempfile.TemporaryDirectory() as folder, slow_ticks():
        async with running(Path(folder), nodes=nodes, start=False, consensus=CONSENSUS) as cluster:
            prepare_sites(cluster)
            cluster.start()
            await cluster.wait_for_leader()
            await cluster.run(1)
            yield cluster


async def _time_studies(cluster: Cluster, *studies: Study) -> float:
    began_at = cluster.loop.time()
    for each in studies:
        await start(cluster, "node0", each)
    names = [each.name for each in studies]
    await cluster.until(lambda: is_finished(cluster, *names), within_s=TIMEOUT_S)
    return cluster.loop.time() - began_at


async def _time_second_study(case: str, *, is_alone: bool) -> float:
    async with _idle_cluster(NODES) as cluster:
        if not is_alone:
            slow_down_training(cluster, SLOW_SITE, SLOW_ROUND_S, study=FIRST.name)
            await start(cluster, "node0", FIRST)
            await cluster.run(HEAD_START_S)
        return await _time_studies(cluster, SECOND[case])


async def _time_scripts(*, is_alone: bool) -> float:
    """Return the time of two studies at the same sites, which need ``SCRIPT_START_S`` to change studies."""
    first = study("first", last=SCRIPT_ROUNDS, max_training_s=MAX_TRAINING_S)
    second = replace(first, name="second", training=Training(seed=1))
    async with _idle_cluster(3) as cluster:
        for node in cluster.up.values():
            node._services.trainer.load_s = SCRIPT_START_S
        if is_alone:
            return await _time_studies(cluster, first) + await _time_studies(cluster, second)
        return await _time_studies(cluster, first, second)


def _measure(case: str, *, is_alone: bool) -> float:
    if case == "scripts":
        return run_on_virtual_time(_time_scripts(is_alone=is_alone))
    return run_on_virtual_time(_time_second_study(case, is_alone=is_alone))


def main() -> None:
    """Print both times by case, and their ratio."""
    results = {}
    for case in sys.argv[1:]:
        alone_s = _measure(case, is_alone=True)
        beside_s = _measure(case, is_alone=False)
        ratio = beside_s / alone_s
        results[case] = {"alone_s": round(alone_s, 1), "beside_s": round(beside_s, 1), "ratio": round(ratio, 2)}
    print(json.dumps(results))


if __name__ == "__main__":
    main()
