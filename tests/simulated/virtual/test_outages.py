"""A round waits for a site during its grace period, and interrupted transfers resume."""

import asyncio

import pytest
from msgspec.structs import replace

from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Consensus, Delivery, Privacy, Rounds
from tests.simulated.virtual.cluster import LARGE_TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request
from tests.simulated.virtual.outages import crash, cut_off, restart, restart_trainer

EXCHANGES = pytest.mark.parametrize("exchange", ["sum", "sealed"])
TRAINING_S, GRACE_S = 4.0, 24.0
ONE_LEADER = Consensus(heartbeat_interval_s=0.6, election_timeout_s=1.8, period_s=1e6)


def cluster_of_four(folder, exchange, **rounds):
    return running(
        folder,
        nodes=4,
        privacy=Privacy(exchange),
        delivery=Delivery(window_s=0.1) if exchange == "sealed" else Delivery(),
        rounds=Rounds(interval_s=0.0, deadline_s=5 * GRACE_S, **rounds),
        training_s=lambda *_: TRAINING_S,
    )


async def follower_in_training(cluster):
    await cluster.wait_for_round(1)
    await cluster.run(1.0)
    return min(cluster.configs.keys() - {cluster.leader})


@pytest.mark.release
@EXCHANGES
@pytest.mark.parametrize("outage", [cut_off, crash, restart, restart_trainer])
@pytest.mark.parametrize("is_leader", [False, True])
@on_virtual_time
async def test_site_that_returns_within_its_grace_period_is_in_the_round(tmp_path, exchange, outage, is_leader):
    async with cluster_of_four(tmp_path, exchange) as cluster:
        follower = await follower_in_training(cluster)
        await outage(cluster, cluster.leader if is_leader else follower, GRACE_S - 6)
        await cluster.wait_for_round(3)
        assert [model.updates for model in cluster.lineage[1:4]] == [4, 4, 4]


@pytest.mark.release
@EXCHANGES
@on_virtual_time
async def test_site_that_stays_down_delays_one_round_also_under_a_new_leader(tmp_path, exchange):
    async with running(
        tmp_path, privacy=Privacy(exchange), rounds=Rounds(interval_s=0.0, deadline_s=5 * GRACE_S)
    ) as cluster:
        cluster.kill(await follower_in_training(cluster))
        await cluster.until(lambda: cluster.lineage[-1].absent)
        delayed = cluster.lineage[-1]
        assert GRACE_S < delayed.duration_s < GRACE_S + 10
        for name in sorted(cluster.up):  # a rolling upgrade: no node remembers since when the site is down
            await restart(cluster, name, 0.0)
            await cluster.run_rounds(1)
        later = cluster.lineage[delayed.round + 1 :]
        assert {model.updates for model in later} == {4}
        assert max(model.duration_s for model in later) < GRACE_S / 2


@pytest.mark.release
@on_virtual_time
async def test_without_a_grace_period_no_round_waits(tmp_path):
    async with cluster_of_four(tmp_path, "sum", grace_s=0.0) as cluster:
        cluster.kill(await follower_in_training(cluster))
        await cluster.wait_for_round(2)
        assert cluster.lineage[2].updates == 3
        assert cluster.lineage[2].duration_s < TRAINING_S + 6


@pytest.mark.release
@on_virtual_time
async def test_leader_names_the_site_that_it_waits_for(tmp_path):
    async with cluster_of_four(tmp_path, "sum") as cluster:
        cluster.kill(site := await follower_in_training(cluster))
        await cluster.run(GRACE_S / 2)
        assert any(f"waits for {site} to return" in wait.reason for wait in cluster[cluster.leader].status().waiting)


@pytest.mark.release
@on_virtual_time
async def test_trainer_has_a_grace_period_again_once_it_has_been_back(tmp_path):
    async with cluster_of_four(tmp_path, "sum") as cluster:
        trainer = cluster[site := await follower_in_training(cluster)]._services.trainer
        trainer.gone = True
        await cluster.until(lambda: cluster.lineage[-2].absent)
        await submit_request(cluster, cluster.leader, RollBack(len(cluster.lineage) - 2))
        await cluster.run_rounds(1, within_s=GRACE_S / 2)
        cluster.observer.training_s = lambda *_: 12.0
        await cluster.run_rounds(1, within_s=GRACE_S)
        trainer.gone, round_ = False, len(cluster.lineage)
        await cluster.run(8)
        await restart_trainer(cluster, site, 10)
        await cluster.wait_for_round(round_)
        assert cluster.lineage[round_].updates == 4


@pytest.mark.release
@EXCHANGES
@on_virtual_time
async def test_round_ends_without_a_hung_site_although_no_leader_stays_for_a_deadline(tmp_path, exchange):
    consensus, rounds = replace(ONE_LEADER, period_s=25.0), Rounds(interval_s=0.0, deadline_s=40.0)
    async with running(tmp_path, nodes=4, privacy=Privacy(exchange), consensus=consensus, rounds=rounds) as cluster:
        await cluster.wait_for_round(1)
        cluster.observer.training_s = lambda _, name: 1e4 if name == "node3" else 1.0
        await cluster.until(lambda: cluster.lineage[-1].absent == {"node3": "late"}, within_s=150)


async def flap(cluster, site):
    while True:
        await cluster.run(15)
        await cut_off(cluster, site, 10)


@pytest.mark.release
@pytest.mark.parametrize(("exchange", "nodes", "deadline_s"), [("sum", 5, 45.0), ("sealed", 3, 600.0)])
@on_virtual_time
async def test_rounds_finish_on_a_flapping_link_with_few_more_bytes(tmp_path, exchange, nodes, deadline_s):
    """One model takes 17 s, so its transfer does not fit into the 15 s for which the link is up."""
    settings = {"task": LARGE_TOY, "privacy": Privacy(exchange), "consensus": ONE_LEADER, "nodes": nodes}
    async with running(
        tmp_path, rounds=Rounds(interval_s=0.0, quorum=nodes, deadline_s=deadline_s), **settings
    ) as cluster:

        async def bytes_of_two_rounds():
            before = cluster.network.sent.total()
            await cluster.run_rounds(2, cluster.leader, within_s=600)
            return cluster.network.sent.total() - before

        await cluster.wait_for_round(2)
        cluster.network.bytes_per_s = dict.fromkeys(cluster.configs, 80e3)
        steady = await bytes_of_two_rounds()
        flapping = asyncio.create_task(flap(cluster, min(cluster.configs.keys() - {cluster.leader})))
        assert await bytes_of_two_rounds() < 1.5 * steady
        flapping.cancel()
