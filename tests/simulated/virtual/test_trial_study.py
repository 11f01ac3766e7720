"""A trial study gives way to the first real one, and a study behind an endless one is a problem."""

import pytest
from msgspec.structs import replace

from appliance.node.membership.cluster_init import default_privacy
from appliance.protocol.messages import SitePrograms
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Rounds
from appliance.protocol.study import TRIAL_GRACE_S
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.committed_sum_helpers import SETTINGS, commit_masked_sum
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, start, submit_request, toy_study
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished

HOURLY = Rounds(interval_s=3600.0, deadline_s=60.0)


def view(cluster, name, node="node0"):
    return next(each for each in cluster[node].status().studies if each.name == name)


@pytest.mark.release
@on_virtual_time
async def test_trial_gives_way_once_a_study_is_approved_and_returns_only_if_resumed(tmp_path):
    async with running(tmp_path, nodes=3, start=False, trial=True, rounds=HOURLY, compact_after=4) as cluster:
        require_approval(cluster, "node1", "node2")
        cluster.start()
        await cluster.until(lambda: len(cluster.up) == 3 and all(node.studies() for node in cluster.up.values()))
        for site in ("node1", "node2"):
            await set_approval(cluster, site, "toy", approves=True)
        await cluster.wait_for_round(1)
        await start(cluster, "node0", toy_study("real"))
        await cluster.run(5)
        assert (view(cluster, "toy").state, view(cluster, "real").behind) == ("training", [])

        for site in ("node1", "node2"):
            await set_approval(cluster, site, "real", approves=True)
        await cluster.until(lambda: view(cluster, "real").model, within_s=10)
        await wait_until_finished(cluster, "real")
        versions = len(lineage(cluster, "toy"))
        await cluster.stop("node0")
        cluster.start("node0")
        await cluster.run(70)
        assert len(lineage(cluster, "toy")) == versions
        for node in cluster.up.values():
            status = node.status()
            assert (status.study, status.problems, status.overdue_s) == ("real", [], 0.0)
            assert status.studies[0].is_preempted
            assert "real" in status.studies[0].text
            assert "resume" not in status.underway

        await submit_request(cluster, "node1", SetStudyState("toy", "resume"))
        await cluster.until(lambda: len(lineage(cluster, "toy")) > versions)


@pytest.mark.release
@on_virtual_time
async def test_trial_completes_its_committed_sum_before_it_gives_way(tmp_path):
    async with running(tmp_path, nodes=4, trial=True, **SETTINGS) as cluster:
        await cluster.wait_for_round(2)
        leader, unmask = await commit_masked_sum(cluster)
        masked_sum = cluster[leader]._core.studies.masked_sum
        await start(cluster, leader, toy_study("real", 2, exchange="sum"))
        await cluster.until(lambda: not view(cluster, "real", leader).lacks)
        assert cluster[leader]._core.studies.masked_sum == masked_sum
        unmask()
        await wait_until_finished(cluster, "real")
        assert lineage(cluster, "toy")[-1].roster == masked_sum.roster
        assert view(cluster, "toy").is_preempted


@pytest.mark.release
@pytest.mark.parametrize("idle_s", [1, 30])
@on_virtual_time
async def test_trial_of_init_has_its_next_model_within_ten_seconds_of_the_leaders_crash(tmp_path, idle_s):
    settings = {"rounds": Rounds(grace_s=TRIAL_GRACE_S), "privacy": default_privacy(5)}
    async with running(tmp_path, nodes=5, trial=True, **settings) as cluster:
        await cluster.wait_for_round(1)
        await cluster.run(idle_s)
        leader = cluster["node0"].status().leader
        survivor = next(name for name in cluster.up if name != leader)
        rounds = view(cluster, "toy", survivor).trained_rounds
        cluster.kill(leader)
        await cluster.until(lambda: view(cluster, "toy", survivor).trained_rounds > rounds, within_s=10)


@pytest.mark.release
@on_virtual_time
async def test_every_node_shows_what_remains_of_a_grace_period(tmp_path):
    settings = {"rounds": Rounds(interval_s=10.0, grace_s=40.0), "privacy": default_privacy(5)}
    async with running(tmp_path, nodes=5, **settings) as cluster:
        await cluster.wait_for_round(1)
        leader = cluster["node0"].status().leader
        victim = next(name for name in cluster.up if name != leader)
        cluster.kill(victim)
        await cluster.run(25)
        for name in cluster.up:
            assert view(cluster, "toy", name).grace_left_s == {victim: pytest.approx(15, abs=3)}

        rounds = view(cluster, "toy", leader).trained_rounds
        await cluster.until(lambda: view(cluster, "toy", leader).trained_rounds > rounds, within_s=20)
        assert [view(cluster, "toy", name).grace_left_s for name in cluster.up] == [{}] * 4


@pytest.mark.release
@on_virtual_time
async def test_site_that_missed_a_round_has_a_grace_period_again_once_it_was_back(tmp_path):
    settings = {"rounds": Rounds(interval_s=30.0, grace_s=20.0), "privacy": default_privacy(5)}
    async with running(tmp_path, nodes=5, **settings) as cluster:
        await cluster.wait_for_round(1)
        await cluster.until(lambda: view(cluster, "toy").trained_rounds)
        leader = cluster["node0"].status().leader
        victim = next(name for name in cluster.up if name != leader)
        cluster.kill(victim)
        rounds = view(cluster, "toy", leader).trained_rounds
        await cluster.until(lambda: view(cluster, "toy", leader).trained_rounds > rounds, within_s=40)

        cluster.start(victim)
        await cluster.run(20)
        cluster.kill(victim)
        await cluster.run(14)
        for name in cluster.up:
            assert view(cluster, "toy", name).grace_left_s == {victim: pytest.approx(6, abs=3)}


async def delay_trial_at_leader(cluster, load_s=5.0):
    """Start a cluster whose leader is slow to load a study. Return the leader once it loads the trial."""
    cluster.start()
    await cluster.until(lambda: len(cluster.up) == 3)
    trainers = {name: node._services.trainer for name, node in cluster.up.items()}
    for trainer in trainers.values():
        trainer.load_s = load_s
    leader = await cluster.wait_for_leader()
    await cluster.until(lambda: trainers[leader].loads)
    for name in trainers.keys() - {leader}:
        trainers[name].load_s = 0.0
    return leader


@pytest.mark.release
@pytest.mark.parametrize(
    ("at_leader", "load_s"), [(False, 5.0), (True, 20.0)], ids=["the copy is first", "a follower starts the trial"]
)
@on_virtual_time
async def test_trial_and_a_copy_that_start_at_once_both_finish(tmp_path, at_leader, load_s):
    async with running(tmp_path, nodes=3, start=False, trial=True, rounds=Rounds(last=1, interval_s=0.0)) as cluster:
        leader = await delay_trial_at_leader(cluster, load_s)
        site = leader if at_leader else min(cluster.up.keys() - {leader})

        await start(cluster, site, replace(toy_study("copy", 1), trial=True))

        await cluster.until(lambda: [each.state for each in cluster[site].status().studies] == ["finished"] * 2)


@pytest.mark.parametrize("reason", ["real study", "named program"])
@on_virtual_time
async def test_trial_is_skipped_if_it_would_delay_another_study(tmp_path, reason):
    async with running(tmp_path, nodes=3, start=False, trial=True) as cluster:
        leader = await delay_trial_at_leader(cluster)
        study = toy_study("other", 1)
        if reason == "named program":
            study = replace(study, trial=True)
            cluster[leader]._services.trainer.programs = SitePrograms(named=("other",))

        await start(cluster, min(cluster.up.keys() - {leader}), study)
        await wait_until_finished(cluster, "other")

        assert [each.name for each in cluster[leader].status().studies] == ["other"]
        assert not cluster.faults()


@pytest.mark.parametrize("copies", [[], ["copy"]], ids=["alone", "beside a copy"])
@on_virtual_time
async def test_node_that_catches_up_before_its_model_is_ready_skips_a_deleted_trial(tmp_path, copies):
    async with running(tmp_path, nodes=3, start=False, trial=True, rounds=Rounds(last=1, interval_s=0.0)) as cluster:
        cluster.start()
        await cluster.until(lambda: len(cluster.up) == 3)
        trainers = {name: node._services.trainer for name, node in cluster.up.items()}
        for trainer in trainers.values():
            trainer.gone = True
        leader = await cluster.wait_for_leader()
        await cluster.run(3)

        others = sorted(cluster.up.keys() - {leader})
        cluster.network.partition([leader], others)
        for name in others:
            trainers[name].gone = False
        await cluster.until(lambda: all(cluster[name].status().studies for name in others))
        await cluster.run(5)
        await submit_request(cluster, others[0], SetStudyState("toy", "delete"))
        for name in copies:
            await start(cluster, others[0], replace(toy_study(name, 1), trial=True))

        cluster.network.heal()
        await cluster.run(30)
        trainers[leader].gone = False
        await cluster.run(60)

        assert [each.name for each in cluster[leader].status().studies] == copies
        assert not cluster.faults()
