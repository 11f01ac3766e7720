"""The leader appends a sum or its model without waiting for ``Stored``, but nothing commits until a quorum has it."""

import asyncio
from unittest import mock

import pytest
from msgspec.structs import replace

from appliance.common.errors import DiskFullError
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.node.handlers.entry_validation import COMMIT_TIMEOUT_S
from appliance.protocol.messages import SignedStatement
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from appliance.trainer.trainer import Trainer
from tests.results.workloads import training_round
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.faulty_sums_helpers import change_messages
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request
from tests.simulated.virtual.shard_owners_helpers import assert_nobody_retrained, followers, intercept
from tests.simulated.virtual.studies_helpers import wait_until_finished
from tests.simulated.virtual.tables import table_plan

PLAN = {"nodes": 4, "privacy": Privacy("sum"), "rounds": Rounds(interval_s=0.0, deadline_s=120.0, grace_s=0.0)}


@pytest.mark.release
@on_virtual_time
async def test_round_trips_of_a_small_round(tmp_path):
    counts = await training_round(tmp_path, 3)
    assert counts["round_trips"] == pytest.approx(9, abs=0.3)


def has_pending_entry(cluster, name):
    status = cluster[name]._services.consensus.status()
    return status.last_index > status.commit_index


def hold_sums(cluster):
    """Keep the leader's masked sum from all followers but one. Return the event that releases it."""
    release = asyncio.Event()
    _, *victims = followers(cluster)

    async def hold(peer, request, blob):
        if peer in victims and request.kind != "masked":
            await release.wait()
        return blob

    for name in cluster.configs.keys() - victims:
        intercept(cluster, name, hold)
    return release


async def until_entry_is_stuck(cluster):
    """Wait until the leader has appended a result that too few members have, and verify that it stays uncommitted."""
    leader = cluster.leader
    core = cluster[leader]._core
    await cluster.until(
        lambda: core.aggregator.phase is AggregatorPhase.COMMITTING and has_pending_entry(cluster, leader)
    )
    await cluster.run(3.0)

    digest = core.aggregator.current_round.digest
    holders = [name for name, node in cluster.up.items() if node._services.models.has(digest)]
    assert len(holders) == 2
    assert core.aggregator.phase is AggregatorPhase.COMMITTING
    assert has_pending_entry(cluster, leader)


@pytest.mark.release
@on_virtual_time
async def test_late_sum_is_committed_in_the_same_term_and_the_next_sum_waits_for_acknowledgements(tmp_path):
    async with running(tmp_path, **PLAN) as cluster:
        await cluster.wait_for_round(1)
        leader = cluster.leader
        release = hold_sums(cluster)
        await until_entry_is_stuck(cluster)
        await cluster.run(5.0)
        release.set()
        await cluster.wait_for_round(2, within_s=3.0)

        release.clear()
        await cluster.run(2 * COMMIT_TIMEOUT_S)
        assert cluster[leader]._core.aggregator.phase is AggregatorPhase.REPLICATING
        assert not has_pending_entry(cluster, leader)

        release.set()
        await cluster.wait_for_round(3, within_s=5.0)
        assert [model.updates for model in cluster.lineage[2:4]] == [4, 4]
        assert len(cluster.invariants.leaders) == 1


@on_virtual_time
async def test_voters_fetch_a_sum_whose_proposal_and_shard_are_lost(tmp_path):
    async with running(tmp_path, **PLAN) as cluster:
        await cluster.wait_for_round(1)
        aggregator = cluster[cluster.leader]._core.aggregator
        informed = set()

        def lose_first_proposal(peer, message):
            is_proposal = isinstance(message, SignedStatement) and aggregator.phase is AggregatorPhase.COMMITTING
            if is_proposal and peer not in informed:
                informed.add(peer)
                return None
            return message

        async def lose_shard(peer, request, blob):
            return None if request.kind == "sum" else blob

        change_messages(cluster, cluster.leader, lose_first_proposal)
        intercept(cluster, cluster.leader, lose_shard)
        await cluster.wait_for_round(2, within_s=COMMIT_TIMEOUT_S)
        assert informed
        assert (cluster.lineage[2].updates, len(cluster.invariants.leaders)) == (4, 1)


@on_virtual_time
async def test_next_leader_drops_a_sum_that_too_few_have_stored(tmp_path):
    async with running(tmp_path, **PLAN) as cluster:
        await cluster.wait_for_round(1)
        leader = cluster.leader
        release = hold_sums(cluster)
        await until_entry_is_stuck(cluster)

        cluster.kill(leader)
        release.set()
        await cluster.wait_for_round(2, within_s=30.0)
        assert (cluster.lineage[2].updates, list(cluster.lineage[2].absent)) == (3, [leader])
        assert_nobody_retrained(cluster)


@pytest.mark.release
@on_virtual_time
async def test_model_is_not_committed_while_too_many_disks_are_full_and_that_costs_one_term(tmp_path):
    async with running(tmp_path, **PLAN) as cluster:
        await cluster.wait_for_round(1)
        full = followers(cluster)[1:]

        def fill_disk(node):
            """Leave room for the log and the masked sum, but not for the model."""
            open_incoming = node._services.models.open_incoming

            def open_unless_full(size=0):
                if full and node._core.studies.masked_sum is not None:
                    raise DiskFullError("no space left")
                return open_incoming(size)

            node._services.models.open_incoming = open_unless_full

        for name in full:
            fill_disk(cluster[name])
        await cluster.until(lambda: cluster[cluster.leader]._core.studies.masked_sum)
        await until_entry_is_stuck(cluster)
        await cluster.run(4 * COMMIT_TIMEOUT_S)
        assert (len(cluster.lineage), len(cluster.invariants.leaders)) == (2, 2)

        full.clear()
        await cluster.wait_for_round(2, within_s=60.0)
        assert cluster.lineage[2].updates == 4


@pytest.mark.release
@on_virtual_time
async def test_links_that_become_slow_after_the_leader_has_the_sum_cost_no_term(tmp_path):
    async with running(tmp_path, **PLAN) as cluster:
        await cluster.wait_for_round(1)
        slow = followers(cluster)[1:]

        async def slow_down(peer, request, blob):
            if request.kind == "sum" and peer in slow:
                cluster.network.bytes_per_s[peer] = len(blob) / (2 * COMMIT_TIMEOUT_S)
            return blob

        intercept(cluster, cluster.leader, slow_down)
        await until_entry_is_stuck(cluster)
        await cluster.run(COMMIT_TIMEOUT_S)
        assert len(cluster.lineage) == 2
        assert cluster.faults() == {}

        cluster.network.heal()
        await cluster.wait_for_round(2)
        assert (cluster.lineage[2].updates, len(cluster.invariants.leaders)) == (4, 1)


@on_virtual_time
async def test_link_that_becomes_very_slow_holds_up_the_log_for_a_bounded_time(tmp_path):
    rounds = Rounds(interval_s=0.0, deadline_s=40.0, grace_s=0.0)
    async with running(tmp_path, **{**PLAN, "rounds": rounds}) as cluster:
        await cluster.wait_for_round(1)
        leader = cluster.leader
        slow = followers(cluster)[1:]

        async def slow_down(peer, request, blob):
            if request.kind == "sum" and peer in slow:
                cluster.network.bytes_per_s[peer] = len(blob) / 1000
            return blob

        intercept(cluster, leader, slow_down)
        await until_entry_is_stuck(cluster)
        consensus = cluster[leader]._services.consensus
        committed = consensus.status().commit_index
        limit_s = COMMIT_TIMEOUT_S + rounds.deadline_s / 2
        await cluster.until(lambda: consensus.status().commit_index > committed, within_s=limit_s)
        assert cluster[leader]._core.studies.masked_sum is None
        cluster.network.heal()


@on_virtual_time
async def test_large_sum_after_the_statistics_waits_for_slow_voters_outside_the_study(tmp_path, monkeypatch):
    monkeypatch.setattr(Trainer, "evaluate", lambda *_: mock.Mock(accuracy=0, loss=0))
    plan = table_plan(tmp_path, 4, rows=100, hidden=[256, 256])
    async with running(tmp_path, **plan, privacy=Privacy("sum"), rounds=Rounds(last=1, interval_s=0.0)) as cluster:
        await cluster.wait_for_round(0)
        await wait_until_finished(cluster, "tabular")
        leader = cluster.leader
        core = cluster[leader]._core
        slow = followers(cluster)[:2]
        for name in slow:
            cluster.network.bytes_per_s[name] = 10_000

        sites = tuple(sorted(cluster.up.keys() - slow))
        study = replace(core.studies.by_name["tabular"].study, name="next", privacy=Privacy("sum", sites=sites))
        await start(cluster, leader, study)

        def has_large_sum():
            current = core.aggregator.current_round
            return current is not None and current.sum_bytes > 100_000

        await cluster.until(has_large_sum, within_s=120.0)
        await cluster.run(1.0)
        assert core.aggregator.phase is AggregatorPhase.REPLICATING
        await submit_request(cluster, leader, SetStudyState("next", "pause"))
        cluster.network.heal()
