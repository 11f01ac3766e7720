"""Sharded secure aggregation with owners that accept no connections, die, fall silent or equivocate."""

import asyncio

import pytest
from msgspec import UNSET

from appliance.cluster.mesh.blobs import TransferError
from appliance.common.ids import compute_digest
from appliance.common.zero_copy import BufferChain
from appliance.federation.secagg import sharded_sum
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.transfer_messages import BlobRequest
from appliance.system.checksummed import Absent
from tests.simulated.virtual.cluster import LARGE_TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.shard_owners_helpers import assert_nobody_retrained, followers, intercept

DEADLINE_S = 60.0


def sharded_cluster(folder, grace_s=UNSET, **settings):
    rounds = Rounds(interval_s=0.0, deadline_s=DEADLINE_S, grace_s=grace_s)
    return running(folder, task=LARGE_TOY, privacy=Privacy("sum"), rounds=rounds, **settings)


def owners(cluster):
    return cluster[cluster.leader]._dispatcher.handlers.transfers.shards._current.sum.cohort.owners


@pytest.mark.release
@on_virtual_time
async def test_sites_that_accept_no_connections_contribute_but_own_no_shard(tmp_path):
    async with sharded_cluster(tmp_path, start=False) as cluster:
        cluster.network.outbound_only = frozenset({"node0", "node1", "node2"})
        cluster.start()
        await cluster.run(15.0)
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 5
        assert owners(cluster) == ("node3", "node4")


@pytest.mark.ci_cases("True-masked")
@pytest.mark.parametrize("kind", ["masked", "sum"])
@pytest.mark.parametrize("is_leader", [False, True])
@on_virtual_time
async def test_round_completes_without_owner_that_dies(tmp_path, kind, is_leader):
    async with sharded_cluster(tmp_path, grace_s=3.0) as cluster:
        await cluster.wait_for_round(1)
        victim = cluster.leader if is_leader else followers(cluster)[0]

        async def die(peer, request, blob):
            if request.kind == kind and victim in cluster.up:
                cluster.kill(victim)
            return blob

        intercept(cluster, victim, die)
        await cluster.wait_for_round(2, within_s=15.0)
        assert (cluster.lineage[2].updates, list(cluster.lineage[2].absent)) == (4, [victim])
        assert_nobody_retrained(cluster)


@pytest.mark.ci_cases("masked-all-4")
@pytest.mark.parametrize(
    ("kind", "victims", "updates"),
    [("masked", "all", 4), ("masked", "one", 5), ("sum", "all", 5), ("sum", "one", 5)],
)
@on_virtual_time
async def test_owner_that_withholds_data_costs_seconds(tmp_path, kind, victims, updates):
    """It stays live for consensus. A site is left out only if it is clearly the one at fault."""
    async with sharded_cluster(tmp_path, grace_s=0.0) as cluster:
        await cluster.wait_for_round(1)
        faulty, victim, *_ = followers(cluster)

        async def withhold(peer, request, blob):
            return None if request.kind == kind and (victims == "all" or peer == victim) else blob

        intercept(cluster, faulty, withhold)
        await cluster.wait_for_round(2, within_s=16.0)
        assert cluster.lineage[2].updates == updates
        assert set(cluster.lineage[2].absent) <= {faulty}
        assert_nobody_retrained(cluster)


@pytest.mark.ci_cases("sum-others")
@pytest.mark.parametrize(("kind", "victims"), [("masked", "all"), ("masked", "one"), ("sum", "all"), ("sum", "others")])
@on_virtual_time
async def test_owner_that_claims_to_be_computing_forever_cannot_stop_the_study(tmp_path, kind, victims):
    async with sharded_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        leader, (faulty, victim, *_) = cluster.leader, followers(cluster)

        async def stall(peer, request, blob):
            if request.kind == kind and {"all": True, "one": peer == victim, "others": peer != leader}[victims]:
                await asyncio.Event().wait()
            return blob

        intercept(cluster, faulty, stall)
        await cluster.wait_for_round(3, within_s=2 * DEADLINE_S + 15)
        assert all(model.updates >= 4 and set(model.absent) <= {faulty} for model in cluster.lineage[2:])
        assert_nobody_retrained(cluster)


@pytest.mark.parametrize("is_signed", [True, False])
@on_virtual_time
async def test_owner_that_sends_one_node_another_shard_is_named_if_it_signs_both(tmp_path, is_signed):
    async with sharded_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        faulty, victim, *_ = followers(cluster)
        signer = cluster[faulty]._dispatcher.handlers.transfers.shards._signer

        async def equivocate(peer, request, blob):
            if request.kind != "sum" or peer != victim or blob is None:
                return blob
            statement, other = blob[: sharded_sum.STATEMENT_BYTES], bytes(len(blob) - sharded_sum.STATEMENT_BYTES)
            if is_signed:
                statement = sharded_sum._encode_statement(signer.sign(request.id, compute_digest(other)))
            return BufferChain(statement, other)

        intercept(cluster, faulty, equivocate)
        await cluster.wait_for_round(4, within_s=30.0)
        assert [(model.updates, model.rolled_back_to) for model in cluster.lineage[2:5]] == [(5, None)] * 3
        for name in cluster.configs.keys() - {faulty}:
            named = [each.what for each in cluster[name].status().problems if each.kind == "fault-equivocation"]
            assert [faulty in text for text in named] == [True] * is_signed
        assert (faulty in owners(cluster)) is not is_signed
        assert bool(cluster.find_logs(f"{faulty} sent a shard")) is not is_signed


@on_virtual_time
async def test_masked_update_is_served_only_for_the_verified_cohort_and_only_to_owners(tmp_path):
    async with sharded_cluster(tmp_path, start=False) as cluster:
        cluster.network.outbound_only = frozenset({"node0"})
        cluster.start()
        cluster.network.bytes_per_s = dict.fromkeys(cluster.configs, 1e6)  # fewer rounds while the nodes probe node0
        await cluster.run(15.0)
        await cluster.run_rounds(1)
        cluster.network.bytes_per_s = dict.fromkeys(cluster.configs, 50e3)
        await cluster.until(lambda: cluster["node1"].status().nodes["node1"].transfer)
        cohort_id = cluster["node1"]._dispatcher.handlers.transfers.shards._current.sum.cohort_id

        async def size(reader, cohort_id):
            async with cluster[reader]._services.mesh.transfers.blobs.reader(
                "node1", BlobRequest("masked", cohort_id, 0, 0)
            ) as blob:
                return await blob.open()

        assert await size("node2", cohort_id) == pytest.approx(1.4e6 / 4, rel=0.01)
        for reader, other in (("node0", cohort_id), ("node2", bytes(32))):
            with pytest.raises(TransferError):
                await size(reader, other)


@pytest.mark.ci_cases("wrong bytes")
@pytest.mark.parametrize("fault", ["wrong bytes", "wrong size", "never ready", "slow"])
@on_virtual_time
async def test_node_gets_the_model_despite_a_faulty_source(tmp_path, fault):
    async with sharded_cluster(tmp_path, start=False) as cluster:
        cluster.start("node0", "node1", "node2", "node3")
        await cluster.wait_for_round(1)
        cluster.observer.training_s = lambda *_: 50.0
        await cluster.run_rounds(1)

        async def falsify(peer, request, blob):
            if request.kind != "model" or fault == "slow":
                return blob
            if fault == "never ready" and request.stop:
                await asyncio.Event().wait()
            return bytes(len(blob) + (fault == "wrong size"))

        faulty, model = next(name for name in followers(cluster) if name in cluster.up), cluster.lineage[-1]
        intercept(cluster, faulty, falsify)
        cluster.network.bytes_per_s = {faulty: 2e3} if fault == "slow" else {}
        cluster.start("node4")
        await cluster.until(lambda: cluster.has_model("node4", model), within_s=30.0)
        assert not isinstance(cluster["node4"]._services.models.get(model.digest), Absent)


@pytest.mark.release
@on_virtual_time
async def test_no_masked_sum_stays_on_disk(tmp_path):
    async with sharded_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(4)
        await cluster.run(0.2)
        for node in cluster.up.values():
            assert len(node._services.models.digests() - {model.digest for model in cluster.lineage}) == 0
