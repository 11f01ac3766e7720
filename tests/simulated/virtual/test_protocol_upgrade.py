"""One log entry activates the protocol: at once in a new cluster, otherwise after all members have signed it."""

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.studies import upgrade
from appliance.node.handlers.protocol_upgrade import UpgradePendingError
from appliance.protocol.operator_requests import Finalize, RollBack, SetApproval, SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.versioning import PREVIOUS_VERSION, PROTOCOL_VERSION
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.earlier_release import protocols, running_earlier
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.members_helpers import configure_as_joining
from tests.simulated.virtual.operators import (
    remove_member,
    require_approval,
    set_approval,
    start,
    submit_request,
    toy_study,
)
from tests.simulated.virtual.restores import is_restoring, restore

SUM = {"nodes": 4, "privacy": Privacy("sum"), "rounds": Rounds(interval_s=0.0, deadline_s=30.0, quorum=4)}
FIRST_THREE = ("node0", "node1", "node2")


def upgrade_problem(cluster, name):
    [problem] = [each for each in cluster[name].status().problems if each.kind == "fault-upgrade"]
    return problem


def state(cluster, study="toy", name="node0"):
    return cluster[name]._core.studies.by_name[study]


@pytest.mark.parametrize("configured", [None, 1, PREVIOUS_VERSION])
@on_virtual_time
async def test_new_cluster_has_the_protocol_whatever_its_files_say_and_while_a_founder_is_down(tmp_path, configured):
    async with running(tmp_path, nodes=4, start=False) as cluster:
        if configured:
            cluster.configure(cluster.configs, cluster=replace(cluster.configs["node0"].cluster, protocol=configured))
        cluster.start(*FIRST_THREE)
        await cluster.wait_for_round(0)
        assert protocols(cluster) == {PROTOCOL_VERSION}
        assert not cluster.faults()


@on_virtual_time
async def test_study_can_be_started_before_the_first_election(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.until(lambda: len(cluster.up) == 3)
        assert cluster.leader is None
        await start(cluster, "node0", toy_study("early"))
        assert "early" in cluster["node0"]._core.studies.by_name


@pytest.mark.ci_cases("7")
@pytest.mark.parametrize("protocol", [1, PREVIOUS_VERSION])
@on_virtual_time
async def test_upgrade_waits_for_every_member_and_survives_snapshots_and_restarts(tmp_path, protocol):
    async with running_earlier(tmp_path, protocol, compact_after=6, **SUM) as (cluster, release):
        await cluster.wait_for_round(2)
        await release.install(cluster, *FIRST_THREE)
        await cluster.run(5)
        models = len(cluster.lineage)
        await cluster.run(100)

        assert (protocols(cluster), len(cluster.lineage)) == ({protocol}, models)
        assert "node3" in upgrade_problem(cluster, "node0").what
        assert [view.state for view in cluster["node0"].status().studies] == ["waiting"]
        with pytest.raises(OperatorError, match="node3"):
            await submit_request(cluster, "node0", Finalize())

        await release.install(cluster, "node3")
        await cluster.run_rounds(4)
        for name in cluster.configs:
            cluster.kill(name)
        cluster.start()
        await cluster.run_rounds(1)
        assert (protocols(cluster), cluster.faults()) == ({PROTOCOL_VERSION}, {})
        assert {model.updates for model in cluster.lineage[1:]} == {4}


@on_virtual_time
async def test_cluster_without_studies_needs_all_signatures_too(tmp_path):
    async with running_earlier(tmp_path, nodes=4, accept="ask") as (cluster, release):
        await cluster.until(lambda: len(cluster.up) == 4 and protocols(cluster) == {PREVIOUS_VERSION})
        await cluster.stop("node3")
        await release.install(cluster, *FIRST_THREE)
        await cluster.run(30)
        assert protocols(cluster) == {PREVIOUS_VERSION}


@on_virtual_time
async def test_upgraded_node_trains_nothing_under_an_earlier_leader(tmp_path):
    rounds = Rounds(interval_s=0.0, deadline_s=20.0)
    async with running_earlier(tmp_path, nodes=4, privacy=Privacy("sum"), rounds=rounds) as (cluster, release):
        await cluster.wait_for_round(2)
        follower = min(cluster.configs.keys() - {cluster.leader})
        await release.install(cluster, follower)
        await cluster.run_rounds(3, within_s=300)

        assert follower in cluster.lineage[-1].absent
        assert cluster[follower]._services.participant_jobs.latest_training is None
        await cluster.until(lambda: cluster.has_model(follower, cluster.lineage[-1]))


@pytest.mark.ci_cases("sum")
@pytest.mark.parametrize("exchange", ["sealed", "sum"])
@on_virtual_time
async def test_earlier_leader_commits_no_model_without_a_quorum_of_its_release(tmp_path, exchange):
    privacy = Privacy(exchange, trusted_sites=True)
    rounds = Rounds(interval_s=0.0, deadline_s=10.0, quorum=2)
    async with running_earlier(tmp_path, nodes=4, privacy=privacy, rounds=rounds) as (cluster, release):
        await cluster.wait_for_round(2)
        first, second, _ = sorted(cluster.configs.keys() - {cluster.leader})
        await release.install(cluster, first)
        await release.install(cluster, second)
        await cluster.run(3)
        models = len(cluster.lineage)
        await cluster.run(60)
        assert len(cluster.lineage) == models

        await submit_request(cluster, first, SetStudyState("toy", "pause"))
        await release.upgrade(cluster)
        await submit_request(cluster, first, SetStudyState("toy", "resume"))
        await cluster.until(lambda: cluster.lineage[-1].updates == 4 and len(cluster.lineage) > models)


@on_virtual_time
async def test_only_refusals_pauses_and_stops_concern_studies_before_the_upgrade(tmp_path):
    async with running_earlier(tmp_path, **SUM) as (cluster, release):
        await cluster.wait_for_round(2)
        await cluster.stop("node3")
        await release.install(cluster, *FIRST_THREE)
        await cluster.wait_for_leader()

        await submit_request(cluster, "node0", SetStudyState("toy", "pause"))
        await set_approval(cluster, "node1", "toy", approves=False)
        for request in (SetStudyState("toy", "resume"), SetStudyState("toy", "delete"), RollBack(1)):
            with pytest.raises(UpgradePendingError, match="node3"):
                await submit_request(cluster, "node0", request)
        with pytest.raises(UpgradePendingError):
            await set_approval(cluster, "node1", "toy", approves=True)
        with pytest.raises(UpgradePendingError):
            await start(cluster, "node0", toy_study("other"))

        await submit_request(cluster, "node0", SetStudyState("toy", "stop"))
        assert (state(cluster).state, state(cluster).approvals["node1"]) == ("finished", False)


def test_pause_and_refusal_have_only_the_fields_of_the_committed_protocol():
    """A leader of 0.8 rejects any other field."""
    digest = "sha256:" + "0" * 64
    pause = SetStudyState("toy", "pause", digest=digest)
    assert upgrade.fit_to_protocol(pause, 1) == SetStudyState("toy", "pause")
    assert upgrade.fit_to_protocol(pause, PREVIOUS_VERSION) == pause

    refusal = SetApproval("toy", digest, approves=False, note="no")
    assert upgrade.fit_to_protocol(refusal, PREVIOUS_VERSION) == refusal
    with pytest.raises(OperatorError):
        upgrade.fit_to_protocol(refusal, 1)


@on_virtual_time
async def test_automatic_approval_that_the_leader_refused_before_the_upgrade_succeeds_after_it(tmp_path):
    async with running_earlier(tmp_path, start=False, **SUM) as (cluster, release):
        cluster.start(*FIRST_THREE)
        await cluster.until(lambda: cluster.leader and "toy" in cluster[cluster.leader]._core.studies.by_name)
        await release.install(cluster, *FIRST_THREE)
        leader = await cluster.wait_for_leader()
        cluster.start("node3")
        await cluster.run(15)
        assert "node3" not in state(cluster).approvals

        await release.install(cluster, "node3")
        await cluster.wait_for_round(2)
        assert cluster.leader == leader


@pytest.mark.parametrize("protocol", [1, PREVIOUS_VERSION])
@on_virtual_time
async def test_lost_member_can_be_replaced_before_the_upgrade(tmp_path, protocol):
    async with running_earlier(tmp_path, protocol, nodes=5, start=False, compact_after=2) as (cluster, release):
        addition = configure_as_joining(cluster, "node4")
        cluster.start(*FIRST_THREE, "node3")
        await cluster.wait_for_round(2)
        cluster.kill("node3")
        await release.install(cluster, *FIRST_THREE, "node4")
        await cluster.wait_for_leader()

        await submit_request(cluster, "node0", addition)
        await cluster.until(lambda: "node4" in cluster["node0"].members().voters)
        assert protocols(cluster) == {protocol}
        await remove_member(cluster, "node3")
        await cluster.run_rounds(2)
        assert protocols(cluster) == {PROTOCOL_VERSION}


@pytest.mark.parametrize("protocol", [1, PREVIOUS_VERSION])
@on_virtual_time
async def test_restored_member_votes_again_before_the_upgrade(tmp_path, protocol):
    async with running_earlier(tmp_path, protocol, **SUM) as (cluster, release):
        await cluster.wait_for_round(1)
        backup = cluster.copy("node0")
        await cluster.wait_for_round(3)
        await release.install(cluster, *FIRST_THREE)

        await restore(cluster, "node0", backup)
        await cluster.until(lambda: not is_restoring(cluster, "node0"))
        await cluster.until(lambda: "node0" in cluster["node1"].members().voters)
        assert protocols(cluster) == {protocol}
        await release.upgrade(cluster)
        await cluster.run_rounds(2)


@on_virtual_time
async def test_upgrade_that_would_end_a_study_waits_for_an_operator(tmp_path):
    async with running_earlier(tmp_path, nodes=4, start=False) as (cluster, release):
        add_tables(cluster)
        require_approval(cluster, "node3")
        cluster.start()
        await cluster.until(lambda: len(cluster.up) == 4 and cluster.lineage)
        await start(cluster, "node0", analysis())
        await release.install(cluster, *cluster.configs)
        await cluster.run(60)

        problem = upgrade_problem(cluster, "node1")
        assert protocols(cluster) == {PREVIOUS_VERSION}
        assert "stats" in problem.what
        assert problem.command == "p2pfl-node member finalize"

        await submit_request(cluster, "node1", Finalize())
        assert state(cluster, "stats", "node1").progress.analysis.has_failed
        assert state(cluster, "toy", "node1").state == "open"


def is_in(phase, core):
    aggregator = core.aggregator
    has_sum = core.studies.masked_sum is not None
    return {
        "training": core.scheduler.training is not None,
        "masking": aggregator.cohort is not None,
        "replicating the sum": aggregator.phase is AggregatorPhase.REPLICATING and not has_sum,
        "unmasking": aggregator.phase is AggregatorPhase.UNMASKING,
        "replicating the model": aggregator.phase is AggregatorPhase.REPLICATING and has_sum,
    }[phase]


@pytest.mark.ci_cases("unmasking-1", "unmasking-7")
@pytest.mark.parametrize("protocol", [1, PREVIOUS_VERSION])
@pytest.mark.parametrize("phase", ["training", "masking", "replicating the sum", "unmasking", "replicating the model"])
@on_virtual_time
async def test_upgrade_in_each_phase_of_a_round_loses_no_round(tmp_path, phase, protocol):
    rounds = Rounds(last=3, interval_s=0.0, deadline_s=30.0)
    async with running_earlier(tmp_path, protocol, nodes=4, privacy=Privacy("sum"), rounds=rounds) as (
        cluster,
        release,
    ):
        await cluster.wait_for_round(2)
        leader = cluster[await cluster.wait_for_leader()]
        core = leader._core
        advance = core.aggregator._advance

        def advance_until_phase(now, **options):
            if not is_in(phase, core):
                return advance(now, **options)
            pending, core.aggregator._actions = core.aggregator._actions, []
            return pending

        vars(core.aggregator)["_advance"] = advance_until_phase
        if phase == "unmasking":
            vars(leader._dispatcher.handlers.secagg.aggregator)["advance"] = lambda: None
        await cluster.until(lambda: is_in(phase, core))
        await cluster.run(1)
        if protocol == 1 and core.studies.masked_sum:
            cluster.invariants.abandoned_rounds = 1

        for name in cluster.configs:
            cluster.kill(name)
        await release.install(cluster, *cluster.configs)
        await cluster.until(lambda: state(cluster).state == "finished")
        assert [model.updates for model in cluster.lineage] == [0, 4, 4, 4, 4, 4]
        assert (protocols(cluster), cluster.faults()) == ({PROTOCOL_VERSION}, {})
