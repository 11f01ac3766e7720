"""In a sum, no site sends much more than two vectors, whatever the size of the study's initial model."""

from unittest import mock

import numpy as np
import pytest

from appliance.aggregation.trees.forest import parse_forest
from appliance.aggregation.trees.queries import round_query
from appliance.analysis.result import decode_tables
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.federation.secagg.encoding import estimate_histogram_bytes
from appliance.protocol.model_metadata import STATISTICS_ROUND
from appliance.protocol.settings import Delivery, Privacy, Rounds, TaskSettings
from appliance.protocol.transcript import FLOAT_BYTES, INTEGER_BYTES, Transcript
from appliance.trainer.trainer import Trainer
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import LARGE_TOY, TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.studies_helpers import SHORT, lineage, wait_until_finished
from tests.simulated.virtual.tables import table_plan

SITES = 5
MAX_VECTORS = 2.5
"""Two vectors, and room for the header with its score histograms, and for the round's messages."""
# The interval separates the traffic of two rounds.
PLAN = {"privacy": Privacy("sum"), "rounds": Rounds(last=100, interval_s=3.0, deadline_s=60.0, grace_s=0.0)}


async def busiest_link_bytes(cluster):
    """Run one round, and return the most that a site has sent, apart from consensus."""
    cluster.network.sent.clear()
    await cluster.run_rounds(1)
    assert cluster.lineage[-1].updates == len(cluster.up)
    return max(cluster.network.sent.values())


def newest_model(cluster):
    return cluster[cluster.leader]._services.models.get(cluster.lineage[-1].digest)


def histogram_bytes(cluster):
    return 4 * round_query(parse_forest(newest_model(cluster))).size


@pytest.mark.release
@on_virtual_time
async def test_histograms_of_trees_are_spread_over_the_links(tmp_path, monkeypatch):
    # Noise would change the splits, and with them the size of the histograms.
    monkeypatch.setattr(SecureRandom, "normal", lambda _, count: np.zeros(count))
    # The virtual trainer evaluates each update as a model, which histograms are not.
    monkeypatch.setattr(Trainer, "evaluate", lambda *_: mock.Mock(accuracy=0, loss=0))

    async with running(tmp_path, **PLAN, **table_plan(tmp_path, 20, model="trees")) as cluster:
        await cluster.wait_for_round(0)
        [state] = cluster[cluster.leader]._core.studies.by_name.values()
        estimate = estimate_histogram_bytes(state.study, newest_model(cluster))

        await cluster.wait_for_round(9)
        vector_bytes = histogram_bytes(cluster)
        assert estimate / 2 < vector_bytes <= estimate
        assert vector_bytes < await busiest_link_bytes(cluster) < MAX_VECTORS * vector_bytes

        vector_bytes = histogram_bytes(cluster)
        cluster.kill(cluster.leader)
        assert vector_bytes < await busiest_link_bytes(cluster) < MAX_VECTORS * vector_bytes


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "compression", "vector_bytes"),
    [(TaskSettings("toy:make_medium", code=TOY.code), "float32", 400_000), (LARGE_TOY, "int8", 350_000)],
    ids=["medium", "compressed"],
)
@on_virtual_time
async def test_network_is_spread_over_the_links(tmp_path, task, compression, vector_bytes):
    async with running(tmp_path, task=task, delivery=Delivery(compression=compression), **PLAN) as cluster:
        await cluster.wait_for_round(1)
        assert vector_bytes < await busiest_link_bytes(cluster) < MAX_VECTORS * vector_bytes

        cluster.kill(cluster.leader)
        assert vector_bytes < await busiest_link_bytes(cluster) < MAX_VECTORS * vector_bytes


@pytest.mark.release
@on_virtual_time
async def test_sum_of_an_analysis_is_exact_and_spread(tmp_path):
    count = 10_001
    vector_bytes = count * (INTEGER_BYTES + FLOAT_BYTES)
    study = analysis("wide", options={"count": count, "rows": 9 * SITES, "total": 36 * SITES})

    async with running(tmp_path, start=False, rounds=SHORT) as cluster:
        add_tables(cluster)
        cluster.start()
        await cluster.wait_for_round(0)
        await wait_until_finished(cluster, "toy")

        cluster.network.sent.clear()
        await start(cluster, cluster.leader, study)
        await wait_until_finished(cluster, "stats")
        assert 1 < max(cluster.network.sent.values()) / vector_bytes < MAX_VECTORS

        content = cluster[cluster.leader]._services.models.get(lineage(cluster, "stats")[-1].digest)
        assert decode_tables(Transcript.decode(content).result)["x"].columns == {"wrong": [0]}


@on_virtual_time
async def test_statistics_of_a_wide_table_are_spread_over_the_links(tmp_path):
    async with running(tmp_path, **PLAN, **table_plan(tmp_path, 600, rows=30)) as cluster:
        cluster.network.delay_s = (0.1, 0.11)  # so that the round's beginning and end can be observed
        await cluster.until(lambda: cluster.leader and cluster[cluster.leader]._core.aggregator.cohort)
        cluster.network.sent.clear()
        await cluster.until(lambda: cluster[cluster.leader]._core.studies.masked_sum)

        leader = cluster[cluster.leader]
        assert leader._core.aggregator.plan.kind == STATISTICS_ROUND
        vector_bytes = len(leader._services.models.get(leader._core.studies.masked_sum.digest))
        assert vector_bytes < max(cluster.network.sent.values()) < MAX_VECTORS * vector_bytes


@on_virtual_time
async def test_leader_alone_sums_a_tiny_model(tmp_path):
    async with running(tmp_path, nodes=3, **PLAN) as cluster:
        await cluster.wait_for_round(1)
        await cluster.until(lambda: cluster[cluster.leader]._core.aggregator.cohort)
        assert cluster[cluster.leader]._core.aggregator.cohort.owners == (cluster.leader,)
