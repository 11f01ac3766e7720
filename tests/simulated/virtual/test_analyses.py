"""Analyses on whole nodes: exact totals, fixed sites, crashes at every step, and scheduling beside a training."""

import contextvars

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.operator_requests import RollBack, SetStudyState, StartStudy
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.analyses import analysis, write_rows
from tests.simulated.virtual.analyses_helpers import ROWS, SITES, SLOW, assert_exact, state, sums, with_tables
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, set_approval, start, submit_request
from tests.simulated.virtual.site_faults import mask_garbage, repair
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished


async def assert_fails(cluster, *words):
    await wait_until_finished(cluster, "stats")
    assert state(cluster).progress.analysis.has_failed
    assert all(word in state(cluster).state_reason for word in words), state(cluster).state_reason


@pytest.mark.release
@on_virtual_time
async def test_totals_are_exact_and_ignore_the_default_interval(tmp_path):
    async with with_tables(tmp_path, compact_after=5) as cluster:
        await wait_until_finished(cluster, "toy")
        began = cluster.loop.time()
        await start(cluster, "node1", analysis())
        await assert_exact(cluster)
        assert cluster.loop.time() - began < 15
        assert not cluster.faults()


@pytest.mark.release
@pytest.mark.parametrize("committed", range(1, 9))
@on_virtual_time
async def test_killing_the_leader_at_any_entry_changes_no_digit(tmp_path, committed):
    """The entries are the initial version, and then a masked sum and a version for each of four rounds."""
    async with with_tables(tmp_path, compact_after=4) as cluster:
        await wait_until_finished(cluster, "toy")
        leader, seen = await cluster.wait_for_leader(), []
        core = cluster[leader]._core
        apply = core._apply_entry

        def apply_then_die(entry, now):
            before = core.studies.next_round, core.studies.masked_sum
            actions = apply(entry, now)
            if (core.studies.next_round, core.studies.masked_sum) != before:
                seen.append(entry)
                if len(seen) == committed:
                    cluster.loop.call_soon(cluster.kill, leader, context=contextvars.Context())
            return actions

        core._apply_entry = apply_then_die
        await start(cluster, min({*SITES} - {leader}), analysis())
        await cluster.until(lambda: leader not in cluster.up)
        await cluster.run(5)
        cluster.start(leader)
        await assert_exact(cluster)


@pytest.mark.release
@on_virtual_time
async def test_member_outside_the_sites_needs_no_data_and_gets_the_result(tmp_path):
    async with with_tables(tmp_path, asks=["node0"]) as cluster:
        (tmp_path / "node0.csv").unlink()
        await start(cluster, "node0", analysis(rounds=SLOW, sites=tuple(SITES[1:])))
        await cluster.until(lambda: sums(cluster) == 1)
        cluster.kill("node0")
        await cluster.until(lambda: state(cluster).state == "finished")
        cluster.start("node0")
        await assert_exact(cluster, SITES[1:])


@pytest.mark.release
@on_virtual_time
async def test_analysis_waits_for_every_site_while_training_goes_on(tmp_path):
    async with with_tables(tmp_path, asks=["node3"], rounds=Rounds(interval_s=1.0, deadline_s=30.0)) as cluster:
        await start(cluster, "node1", analysis(rounds=Rounds(interval_s=5.0, grace_s=10.0)))
        await cluster.run_rounds(3)
        assert not lineage(cluster, "stats")
        await set_approval(cluster, "node3", "stats", approves=True)
        await cluster.until(lambda: sums(cluster) == 1)
        cluster.kill("node3")
        await cluster.run_rounds(5)
        assert sums(cluster) == 1
        cluster.start("node3")
        await assert_exact(cluster)
        trained = len(lineage(cluster, "toy"))
        await cluster.until(lambda: len(lineage(cluster, "toy")) > trained)


@pytest.mark.release
@on_virtual_time
async def test_changed_table_is_refused_and_every_member_learns_the_site(tmp_path):
    async with with_tables(tmp_path, rounds=Rounds(interval_s=10.0)) as cluster:
        await start(cluster, "node1", analysis(rounds=SLOW))
        await cluster.until(lambda: sums(cluster) == 1)
        write_rows(cluster, "node2", ROWS["node2"][1:])
        cluster["node2"]._services.trainer.restart()
        boards = [node._core.board for node in cluster.up.values()]
        await cluster.until(lambda: all(board.rounds["stats"].absent == {"node2": "task"} for board in boards))
        assert sums(cluster) == 1
        write_rows(cluster, "node2", ROWS["node2"])
        await assert_exact(cluster)


@pytest.mark.release
@on_virtual_time
async def test_analysis_runs_beside_training_and_keeps_its_interval(tmp_path):
    rounds = Rounds(interval_s=30.0, deadline_s=60.0)
    async with with_tables(tmp_path, rounds=rounds, training_s=lambda *_: 4.0) as cluster:
        await cluster.until(lambda: cluster[cluster.leader]._core.scheduler.training)
        await start(cluster, min({*SITES} - {cluster.leader}), analysis())
        await assert_exact(cluster)
        await cluster.until(lambda: len(lineage(cluster, "toy")) == 3)
        first, second = (model.committed_at - model.duration_s for model in lineage(cluster, "toy")[1:])
        assert second - first > 29


@pytest.mark.release
@on_virtual_time
async def test_training_can_be_rolled_back_after_an_analysis(tmp_path):
    async with with_tables(tmp_path, rounds=Rounds(interval_s=100.0)) as cluster:
        await cluster.wait_for_round(1)
        await start(cluster, "node1", analysis())
        await assert_exact(cluster)
        await submit_request(cluster, "node1", RollBack(0))
        await cluster.until(lambda: lineage(cluster, "toy")[-1].rolled_back_to == 0)


@pytest.mark.release
@pytest.mark.parametrize("how", ["withdraws", "is removed"])
@on_virtual_time
async def test_analysis_fails_rather_than_continue_without_a_site(tmp_path, how):
    async with with_tables(tmp_path) as cluster:
        site = max({*SITES} - {await cluster.wait_for_leader()})
        await start(cluster, "node0", analysis(rounds=Rounds(interval_s=30.0)))
        await cluster.until(lambda: sums(cluster) == 1)
        if how == "withdraws":
            await set_approval(cluster, site, "stats", approves=False)
        else:
            await remove_member(cluster, site, site)
            cluster.kill(site)
        await assert_fails(cluster, site)
        await cluster.run(40)
        assert sums(cluster) == 1


@pytest.mark.release
@on_virtual_time
async def test_site_whose_result_differs_is_named(tmp_path):
    async with with_tables(tmp_path, rows={**ROWS, "node2": np.array([1.0, 2e3])}) as cluster:
        await start(cluster, "node1", analysis("own_rows"))
        await assert_fails(cluster, "of node2 differ")
        assert not state(cluster).progress.analysis.has_result


@pytest.mark.release
@on_virtual_time
async def test_training_continues_if_the_stop_of_a_disagreement_is_never_committed(tmp_path):
    rows = {**ROWS, "node2": np.array([1.0, 2e3])}
    async with with_tables(tmp_path, rows=rows, rounds=Rounds(interval_s=5.0)) as cluster:
        for node in cluster.up.values():
            node._core._disagreements.poll = lambda *_: []
        await start(cluster, "node1", analysis("own_rows", rounds=Rounds(deadline_s=8.0)))
        await cluster.until(lambda: sums(cluster) == 1)
        await cluster.until(lambda: cluster.lineage[-1].study == "toy", within_s=30)


@pytest.mark.release
@on_virtual_time
async def test_error_of_the_analysis_ends_the_study(tmp_path):
    async with with_tables(tmp_path) as cluster:
        await start(cluster, "node1", analysis(options={"min_rows": 1000}))
        await assert_fails(cluster, "too few rows")
        assert sums(cluster) == 2  # the comparison with earlier studies, and the count


@pytest.mark.release
@on_virtual_time
async def test_invalid_sums_pause_the_analysis_and_add_no_totals(tmp_path):
    async with with_tables(tmp_path) as cluster:
        await wait_until_finished(cluster, "toy")
        mask_garbage(cluster, "node2")
        await start(cluster, "node1", analysis())
        await cluster.until(lambda: state(cluster) and state(cluster).state == "paused")
        assert sums(cluster) == 0
        repair(cluster, "node2")
        await submit_request(cluster, "node1", SetStudyState("stats", "resume"))
        await assert_exact(cluster)


@on_virtual_time
async def test_member_cannot_start_an_analysis_from_invented_totals(tmp_path):
    async with with_tables(tmp_path) as cluster:
        study, jobs = analysis(), cluster["node1"]._services.participant_jobs
        forged = jobs.create_initial_transcript(replace(study, description="other"), "")
        with pytest.raises(OperatorError, match="without totals"):
            await cluster["node1"]._dispatcher.handlers.requests.submit(StartStudy(study, forged))
