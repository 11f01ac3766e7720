"""What ``test_analyses.py`` shares with other tests."""

import contextlib
import math

import numpy as np

from appliance.analysis.result import decode_tables
from appliance.protocol.settings import Rounds
from appliance.protocol.transcript import Transcript
from tests.simulated.virtual.analyses import add_tables
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.operators import require_approval
from tests.simulated.virtual.studies_helpers import SHORT, lineage, wait_until_finished

SITES = [f"node{number}" for number in range(4)]
ROWS = {site: np.random.default_rng(n).normal(n - 2, 10.0**-n, 5 + 9 * n) for n, site in enumerate(SITES)}
SLOW = Rounds(interval_s=5.0)


@contextlib.asynccontextmanager
async def with_tables(folder, *, asks=(), rows=ROWS, rounds=SHORT, **settings):
    async with running(folder, nodes=4, start=False, rounds=rounds, **settings) as cluster:
        add_tables(cluster, rows)
        require_approval(cluster, *asks)
        cluster.start()
        await cluster.wait_for_round(0)
        await cluster.until(lambda: len(cluster.up) == len(SITES))
        yield cluster


SUMS = 4
"""The comparison with earlier studies, and the plug-in's three sums."""


def state(cluster):
    return max(
        (node._core.studies for node in cluster.up.values()), key=lambda studies: studies.next_round
    ).by_name.get("stats")


def sums(cluster):
    return 0 if state(cluster) is None else state(cluster).progress.analysis.sums


async def assert_exact(cluster, sites=SITES):
    """Assert that every node has the result, with the digits of the exactly rounded totals."""
    await wait_until_finished(cluster, "stats")
    head = lineage(cluster, "stats")[-1]
    await cluster.until(lambda: all(cluster.has_model(name, head) for name in cluster.up))
    pooled = np.concatenate([ROWS[site] for site in sites])
    mean = math.fsum(ROWS[site].sum() for site in sites) / len(pooled)
    variance = math.fsum(((ROWS[site] - mean) ** 2).sum() for site in sites) / (len(pooled) - 1)
    expected = {"n": [len(pooled)], "mean": [mean], "variance": [variance], "sign": [-int(np.sign(pooled).sum())]}
    for node in cluster.up.values():
        transcript = Transcript.decode(node._services.models.require(head.digest, "the transcript"))
        assert decode_tables(transcript.result)["x"].columns == expected
    progress = state(cluster).progress.analysis
    assert (progress.sites, progress.sums, progress.has_result, progress.has_failed) == (
        tuple(sites),
        SUMS,
        True,
        False,
    )
