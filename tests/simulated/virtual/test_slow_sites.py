"""``rounds.max_training_s``: a round waits for a site whose work advances, and for no other."""

import contextlib

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Consensus, Privacy
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.site_faults import hang_training, slow_down_training
from tests.simulated.virtual.table_studies import CONSENSUS, is_finished, prepare_sites, slow_ticks, states, study

SLOW = "node3"
DEADLINE_S = 10.0
SHORT_PERIOD = Consensus(heartbeat_interval_s=0.5, election_timeout_s=1.5, period_s=15.0)
SUM = Privacy("sum")
SEALED = Privacy("sealed")
EXCHANGES = pytest.mark.parametrize("privacy", [SUM, SEALED], ids=["sum", "sealed"])


@contextlib.asynccontextmanager
async def sites(folder, nodes=4, consensus=CONSENSUS):
    with slow_ticks():
        async with running(folder, nodes=nodes, start=False, consensus=consensus) as cluster:
            prepare_sites(cluster)
            cluster.start()
            await cluster.wait_for_leader()
            await cluster.run(1)
            yield cluster


def patient(privacy=SUM, task="toy", **rounds):
    rounds = {"deadline_s": DEADLINE_S, "max_training_s": 300.0, **rounds}
    return study("patient", task, last=1, privacy=privacy, **rounds)


async def trained_model(cluster, within_s):
    await cluster.until(lambda: states(cluster)["patient"].trained_rounds, within_s=within_s)
    return states(cluster)["patient"].lineage.head


def wait_at(cluster, site):
    return next(view for view in cluster[site].status().studies if view.name == "patient").extended_wait


@pytest.mark.ci_cases("sum")
@EXCHANGES
@on_virtual_time
async def test_slow_site_counts_and_nothing_takes_its_round_for_a_stall(tmp_path, privacy):
    async with sites(tmp_path) as cluster:
        slow_down_training(cluster, SLOW, 70)
        term = cluster["node0"]._core.term
        await start(cluster, "node0", patient(privacy))
        await cluster.run(5)
        await start(cluster, "node1", study("other", last=1))
        await cluster.run(55)

        for node in cluster.up.values():
            status = node.status()
            assert not status.overdue_s
            assert not any(view.stall for view in status.studies)
            assert "p2pfl-node study end-wait patient" in status.underway
        wait = wait_at(cluster, "node0")
        assert wait.sites.keys() == {SLOW}
        assert wait.waited_s == pytest.approx(60, abs=5)
        assert wait.waited_s + wait.left_s == pytest.approx(300 + DEADLINE_S)

        model = await trained_model(cluster, 30)
        assert (model.updates, model.term) == (4, term)
        await cluster.until(lambda: is_finished(cluster, "patient", "other"))


@pytest.mark.ci_cases("sum")
@EXCHANGES
@on_virtual_time
async def test_slow_site_counts_under_changing_leaders(tmp_path, privacy):
    async with sites(tmp_path, consensus=SHORT_PERIOD) as cluster:
        slow_down_training(cluster, SLOW, 70)
        await start(cluster, "node0", patient(privacy))
        await cluster.run(30)
        await cluster.until(lambda: cluster.leader not in (None, SLOW))
        leader = cluster.leader
        cluster.kill(leader)
        cluster.start(leader)
        assert (await trained_model(cluster, 80)).updates == 4


@pytest.mark.parametrize(("max_training_s", "is_hung"), [(UNSET, False), (300.0, True)], ids=["no key", "no step"])
@on_virtual_time
async def test_site_is_late_at_the_deadline(tmp_path, max_training_s, is_hung):
    async with sites(tmp_path) as cluster:
        slow_down_training(cluster, SLOW, 70, step_s=70 if is_hung else 2)
        await start(cluster, "node0", patient(max_training_s=max_training_s))
        assert (await trained_model(cluster, DEADLINE_S + 3)).absent == {SLOW: "late"}


@on_virtual_time
async def test_site_that_hangs_after_its_first_steps_is_late_within_three_deadlines(tmp_path):
    async with sites(tmp_path) as cluster:
        hang_training(cluster, SLOW, after_s=20)
        await start(cluster, "node0", patient())
        assert (await trained_model(cluster, 20 + 3 * DEADLINE_S + 3)).absent == {SLOW: "late"}


@on_virtual_time
async def test_slow_site_that_goes_down_is_awaited_for_the_grace_period(tmp_path):
    async with sites(tmp_path) as cluster:
        if cluster.leader == SLOW:
            cluster[SLOW].resign()
        slow_down_training(cluster, SLOW, 1000)
        await start(cluster, "node0", patient(deadline_s=30.0))
        await cluster.run(40)
        cluster.kill(SLOW)
        assert (await trained_model(cluster, 20)).absent == {SLOW: "down"}


@on_virtual_time
async def test_limit_holds_under_changing_leaders(tmp_path):
    async with sites(tmp_path, consensus=SHORT_PERIOD) as cluster:
        slow_down_training(cluster, SLOW, 1000)
        await start(cluster, "node0", patient(max_training_s=40.0))
        began_at = cluster.loop.time()
        assert (await trained_model(cluster, 65)).absent == {SLOW: "late"}
        assert cluster.loop.time() > began_at + 40


@on_virtual_time
async def test_followers_replace_a_leader_that_waits_beyond_the_limit(tmp_path):
    async with sites(tmp_path) as cluster:
        leader = cluster.leader
        cluster[leader]._core.membership.is_due = lambda _: False
        slow_down_training(cluster, SLOW, 1000)
        await start(cluster, "node0", patient(max_training_s=30.0))
        assert (await trained_model(cluster, 90)).leader != leader


@on_virtual_time
async def test_member_outside_the_study_ends_the_wait(tmp_path):
    async with sites(tmp_path, nodes=5) as cluster:
        slow_down_training(cluster, SLOW, 1000)
        await start(cluster, "node0", patient(replace(SUM, sites=("node0", "node1", "node2", SLOW))))
        await cluster.run(20)
        with pytest.raises(OperatorError):
            cluster["node4"].end_wait("other")

        assert wait_at(cluster, "node4").command == "p2pfl-node study end-wait patient"
        cluster["node4"].end_wait("patient")
        assert (await trained_model(cluster, DEADLINE_S + 5)).absent[SLOW] == "late"
        assert cluster.find_logs("node4 ended the wait")


@on_virtual_time
async def test_wait_for_a_site_that_the_quorum_needs_cannot_be_ended_and_delays_no_other_study(tmp_path):
    async with sites(tmp_path) as cluster:
        slow_down_training(cluster, SLOW, 1000)
        await start(cluster, "node0", patient(replace(SUM, sites=("node0", "node1", SLOW))))
        await cluster.run(15)
        await start(cluster, "node2", study("other", last=1, privacy=replace(SUM, sites=("node0", "node1", "node2"))))

        for site in ("node0", "node2"):
            with pytest.raises(OperatorError, match=SLOW):
                cluster[site].end_wait("patient")
        await cluster.until(lambda: is_finished(cluster, "other"), within_s=30)


@on_virtual_time
async def test_ended_wait_continues_if_the_quorum_comes_to_need_the_slow_site(tmp_path):
    async with sites(tmp_path) as cluster:
        slow_down_training(cluster, SLOW, 90)
        await start(cluster, "node0", patient(grace_s=0.0))
        await cluster.run(11)
        leader = cluster[cluster.leader]
        term = leader._core.term
        leader.end_wait("patient")
        cluster.kill(min(cluster.up.keys() - {cluster.leader, SLOW}))
        await cluster.run(60)

        assert wait_at(cluster, SLOW).sites.keys() == {SLOW}
        assert not leader._core.board.rounds["patient"].missed_deadlines
        model = await trained_model(cluster, 40)
        assert (model.updates, model.term) == (3, term)


@pytest.mark.ci_cases("3.0")
@pytest.mark.parametrize("epsilon", [None, 3.0])
@on_virtual_time
async def test_peers_see_only_a_coarse_fraction_and_none_with_epsilon(tmp_path, epsilon):
    async with sites(tmp_path) as cluster:
        slow_down_training(cluster, SLOW, 30)
        await start(cluster, "node0", patient(replace(SUM, epsilon=epsilon), task="network"))
        seen = set()

        def is_trained():
            if report := cluster["node0"]._core.board.reports.get(SLOW):
                seen.update(work.percent for work in report.studies.values())
            return states(cluster)["patient"].trained_rounds

        await cluster.until(is_trained, within_s=120)
        if epsilon:
            assert seen == {None}
        else:
            assert {10, 50} <= seen <= {None, *range(0, 101, 10)}


@pytest.mark.release
@pytest.mark.timeout(1200)
@EXCHANGES
@on_virtual_time
async def test_round_of_three_hours_passes_with_the_default_timers(tmp_path, privacy):
    async with sites(tmp_path) as cluster:
        slow_down_training(cluster, SLOW, 3 * 3600, step_s=30)
        term = cluster["node0"]._core.term
        await start(cluster, "node0", patient(privacy, deadline_s=600.0, max_training_s=12 * 3600.0))
        await cluster.run(3 * 3600 - 60)
        assert all(not node.status().problems for node in cluster.up.values())
        model = await trained_model(cluster, 120)
        assert (model.updates, model.term) == (4, term)


@on_virtual_time
async def test_extended_round_shows_no_estimate_and_no_bound_that_it_may_exceed(tmp_path):
    async with sites(tmp_path) as cluster:
        rounds = {"deadline_s": DEADLINE_S, "max_training_s": 300.0, "interval_s": 20.0, "quorum": 4}
        await start(cluster, "node0", study("patient", "toy", last=5, privacy=SUM, **rounds))
        await trained_model(cluster, 30)
        slow_down_training(cluster, SLOW, 200)
        await cluster.until(lambda: wait_at(cluster, "node0"))

        view = next(view for view in cluster["node0"].status().studies if view.name == "patient")
        assert view.left_s is None
        assert "at most" not in view.extended_wait.text
