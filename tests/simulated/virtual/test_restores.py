"""A member that a restore has demoted remains a site of every study."""

import pytest

from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.secagg import participant_handler as secagg_participant
from appliance.federation.secagg.aggregator import SecAggCollector
from appliance.protocol.operator_requests import AddMember, RollBack, SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.analyses_helpers import assert_exact, sums, with_tables
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.earlier_release import running_earlier
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, start, submit_request
from tests.simulated.virtual.recovery_helpers import recover, rejoin
from tests.simulated.virtual.restores import is_demoted, is_restoring, restore
from tests.simulated.virtual.studies_helpers import wait_until_finished

SUM = {"nodes": 4, "privacy": Privacy("sum"), "training_s": lambda *_: 3.0}
"""Training outlasts a demotion, so a restored site can't complete a round before it."""


async def lose_follower(cluster, rounds=0):
    """Back up a follower, and kill it some rounds later."""
    await cluster.wait_for_round(1)
    site = max(cluster.configs.keys() - {await cluster.wait_for_leader()})
    backup = cluster.copy(site)
    await cluster.run_rounds(rounds)
    cluster.kill(site)
    return site, backup


async def demote(cluster, site, backup, learner_s=20):
    await restore(cluster, site, backup, learner_s)
    await cluster.until(lambda: is_demoted(cluster, site))
    await cluster.run(8)


def assert_waits_for(cluster, site, kind, command):
    for node in cluster.up.values():
        (problem,) = (each for each in node.status().problems if each.kind == kind)
        assert problem.waits_for == [site]
        assert command in problem.command


def ignore_demoted_members(cluster, name, monkeypatch):
    """Make a node lead as if demoted members were no sites, and sign any sum that it proposes."""
    core = cluster[name]._core
    membership = core.membership
    membership.set_members = lambda voters, byzantine, _: RoundMembers.set_members(membership, voters, byzantine)
    honest = secagg_participant.validate_cohort
    monkeypatch.setattr(
        secagg_participant, "validate_cohort", lambda at, cohort: None if at is core else honest(at, cohort)
    )
    raft = cluster[name]._services.consensus._raft
    validate = raft._validate
    raft._validate = lambda proposal: validate(proposal) if any(e.kind == "members" for e in proposal.entries) else None


@pytest.mark.release
@pytest.mark.parametrize("returns", [True, False])
@on_virtual_time
async def test_repeated_round_waits_until_demoted_site_is_promoted(tmp_path, returns):
    async with running(tmp_path, compact_after=4, **SUM) as cluster:
        site, backup = await lose_follower(cluster, 1)
        await submit_request(cluster, cluster.leader, RollBack(1))
        count = len(cluster.lineage)
        await demote(cluster, site, backup, learner_s=35)
        for name in sorted(cluster.up.keys() - {site}):  # the next leader knows the demotion only from its disk
            cluster.kill(name)
        cluster.start()
        await cluster.run(12)
        assert len(cluster.lineage) == count
        assert_waits_for(cluster, site, "cohort-missing", "study stop")
        if not returns:  # a departure does not override the rule
            await remove_member(cluster, site)
            cluster.kill(site)
            await cluster.run(30)
            assert len(cluster.lineage) == count
            assert_waits_for(cluster, site, "cohort-missing", "study stop")
            return
        await cluster.until(lambda: len(cluster.lineage) > count)
        assert (cluster.lineage[count].updates, cluster.lineage[count].absent) == (4, {})


@pytest.mark.release
@pytest.mark.parametrize("check", ["cohort", "entry"])
@on_virtual_time
async def test_followers_reject_repeated_sum_without_demoted_site(tmp_path, monkeypatch, check):
    """Only in a study that began before protocol 3 does the leader's view of the members decide the cohort."""
    async with running_earlier(tmp_path, 2, **SUM) as (cluster, release):
        await cluster.wait_for_round(1)
        await release.upgrade(cluster)
        await cluster.wait_for_leader()
        site, backup = await lose_follower(cluster, 1)
        await submit_request(cluster, cluster.leader, RollBack(1))
        count = len(cluster.lineage)
        ignore_demoted_members(cluster, cluster.leader, monkeypatch)
        if check == "entry":
            monkeypatch.setattr(secagg_participant, "validate_cohort", lambda *_: None)
        await demote(cluster, site, backup)
        assert cluster.find_logs("already summed")
        await cluster.until(lambda: len(cluster.lineage) > count)
        assert cluster.lineage[count].updates == 4


@pytest.mark.release
@on_virtual_time
async def test_analysis_waits_for_demoted_site(tmp_path):
    async with with_tables(tmp_path) as cluster:
        await wait_until_finished(cluster, "toy")
        site, backup = await lose_follower(cluster)
        await start(cluster, cluster.leader, analysis())
        await demote(cluster, site, backup)
        assert not sums(cluster)
        assert_waits_for(cluster, site, "analysis-waiting", "study stop")
        await assert_exact(cluster)


@pytest.mark.release
@pytest.mark.parametrize("restores", [1, 2])
@on_virtual_time
async def test_analysis_that_began_after_the_backup_continues(tmp_path, restores):
    async with with_tables(tmp_path) as cluster:
        await wait_until_finished(cluster, "toy")
        site = max(cluster.configs.keys() - {cluster.leader})
        backup = cluster.copy(site)
        await start(cluster, cluster.leader, analysis())
        await cluster.until(lambda: sums(cluster))
        for _ in range(restores):
            await restore(cluster, site, backup)
            await cluster.until(lambda: not is_restoring(cluster, site))
        await assert_exact(cluster)


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_new_round_lists_demoted_site_as_absent(tmp_path, exchange):
    rounds = Rounds(interval_s=2.0, deadline_s=20.0)
    async with running(tmp_path, nodes=4, privacy=Privacy(exchange), rounds=rounds) as cluster:
        site, backup = await lose_follower(cluster)
        await demote(cluster, site, backup)
        await cluster.run_rounds(1)
        model = cluster.lineage[-1]
        assert (model.updates, model.members, [*model.absent]) == (3, 4, [site])
        await cluster.until(lambda: cluster.lineage[-1].updates == 4)


@pytest.mark.release
@pytest.mark.parametrize("is_restored", [False, True])
@on_virtual_time
async def test_quorum_of_all_sites_keeps_a_leader_from_omitting_one(tmp_path, monkeypatch, is_restored):
    """The cohort rule does not: a leader can make a base model that is nearly, but not exactly, an earlier one."""
    async with running(tmp_path, rounds=Rounds(quorum=4, interval_s=3.0, deadline_s=20.0), **SUM) as cluster:
        site, backup = await lose_follower(cluster)
        ignore_demoted_members(cluster, cluster.leader, monkeypatch)
        monkeypatch.setattr(RoundMembers, "can_close_with", lambda _self, _round, sites: len(sites) >= 3)
        monkeypatch.setattr("appliance.federation.rounds.work_board.is_runnable", lambda *_: True)
        monkeypatch.setattr(SecAggCollector, "_possible_cohort", lambda _self, round_: tuple(sorted(round_.finished)))
        if is_restored:
            await demote(cluster, site, backup, learner_s=100)
        await cluster.run(25)
        assert cluster.find_logs("are too few")
        assert {len(sites) for sites in cluster.observer._masked.values()} == {4}, "a site has masked its update"
        rounds = len(cluster.lineage)
        await remove_member(cluster, site)
        await cluster.run(25)
        assert len(cluster.lineage) == rounds, "the removal has lowered the quorum"


@on_virtual_time
async def test_member_beyond_the_limit_on_restores_returns_by_the_remedy_shown(tmp_path, monkeypatch):
    monkeypatch.setattr("appliance.federation.studies.membership_requests.MAX_DEMOTIONS", 1)
    async with running(tmp_path, rounds=Rounds(interval_s=5.0), **SUM) as cluster:
        site, backup = await lose_follower(cluster)
        await restore(cluster, site, backup)
        await cluster.until(lambda: not is_restoring(cluster, site))
        await restore(cluster, site, backup)
        await cluster.run(10)
        (problem,) = (each for each in cluster[site].status().problems if each.kind == "fault-restore")
        assert "member remove" in problem.command
        await remove_member(cluster, site)
        own = cluster.configs[site].me
        await submit_request(cluster, cluster.leader, AddMember(site, own.host, own.mesh_port, own.consensus_port))
        await cluster.until(lambda: not is_restoring(cluster, site) and site in cluster[site].members().voters)


@pytest.mark.release
@on_virtual_time
async def test_recovery_does_not_release_a_survivor_from_the_cohort(tmp_path):
    async with running(tmp_path, **SUM) as cluster:
        await lose_follower(cluster, 2)
        await submit_request(cluster, cluster.leader, RollBack(2))
        await cluster.run(10)
        count = len(cluster.lineage)
        for name in list(cluster.up):
            cluster.kill(name)
        first = recover(cluster, *cluster.configs)
        cluster.start(first)
        await cluster.wait_for_leader()
        for name in sorted(cluster.configs.keys() - {first}):
            await rejoin(cluster, first, name)
            await cluster.run(25)
        assert len(cluster.lineage) == count
        await submit_request(cluster, first, SetStudyState("toy", "resume"))
        await cluster.until(lambda: len(cluster.lineage) > count)
        assert cluster.lineage[count].updates == 4
