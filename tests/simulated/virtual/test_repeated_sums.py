"""No sum is repeated with exactly one site more or less, unless that site agrees."""

from unittest import mock

import pytest

from appliance.common.errors import OperatorError
from appliance.federation.secagg.aggregator import SecAggCollector
from appliance.protocol.operator_requests import RollBack, SetApproval, SetStudyState
from appliance.protocol.settings import Privacy
from appliance.sdk.review.builder import build_review
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, set_approval, start, submit_request
from tests.simulated.virtual.table_studies import consortium, is_finished, states, study

THREE = Privacy("sum", sites=("node0", "node1", "node2"))
PATIENCE_S = 45.0
"""Longer than a round's deadline."""


async def run(cluster, settings):
    await start(cluster, "node0", settings)
    await until_finished(cluster, settings.name)


async def until_finished(cluster, name):
    await cluster.until(lambda: is_finished(cluster, name), within_s=200)


def details(cluster, node, name):
    [found] = cluster[node].studies_named(name)
    return found


def sums(cluster, name):
    return [model.updates for model in states(cluster)[name].lineage.entries if model.updates]


async def problem_of_wait(cluster, name):
    """Return the problem that every running node reports, after a time in which the study has summed nothing."""
    before = sums(cluster, name)
    await cluster.run(PATIENCE_S)
    assert sums(cluster, name) == before

    problems = []
    for node in cluster.up.values():
        [problem] = [each for each in node.status().problems if each.study == name]
        assert (problem.kind, problem.waits_for) == ("repeated-sum", ["node3"])
        problems.append(problem)
    return problems[0]


@pytest.mark.ci_cases("network")
@pytest.mark.parametrize("task", ["toy", "count", "network", "trees"])
@on_virtual_time
async def test_study_without_one_site_of_a_deleted_study_waits_for_its_operator(tmp_path, task):
    last = 4 if task == "trees" else 1
    async with consortium(tmp_path) as (cluster, _):
        await run(cluster, study("all", task, last))
        assert set(sums(cluster, "all")) == {4}  # no automatic approval has come too late
        await submit_request(cluster, "node0", SetStudyState("all", "delete"))
        await start(cluster, "node0", study("three", task, last, privacy=THREE))

        problem = await problem_of_wait(cluster, "three")
        assert (problem.on, problem.command) == ("node3", "p2pfl-node study approve three")
        assert ("with another initial model" in problem.todo) == (task == "toy")
        asked = details(cluster, "node3", "three")
        assert "node3" in asked.approved_by  # automatically, which is no agreement
        assert (asked.view.state, asked.view.undecided, asked.view.command) == ("waiting", ["node3"], problem.command)
        assert (asked.exposure.study, details(cluster, "node1", "three").exposure) == ("all", None)
        assert problem.command in [each.command for each in build_review(asked, [asked], "node3").commands]

        with pytest.raises(OperatorError, match="only root"):
            await submit_request(cluster, "node3", SetApproval("three", asked.digest, True, allows_repeat=True))
        await set_approval(cluster, "node3", "three", approves=True, allows_repeat=True)
        await until_finished(cluster, "three")
        await run(cluster, study("again", task, last, privacy=THREE))


@on_virtual_time
async def test_study_with_one_site_more_waits_for_it_and_blocks_no_other_study(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        await run(cluster, study("three", last=1, privacy=THREE))
        await start(cluster, "node0", study("all", last=1))
        await cluster.run(5)
        assert (await problem_of_wait(cluster, "all")).on == "node3"
        await run(cluster, study("other", "count"))

        assert not details(cluster, "node3", "all").exposure.is_left_out
        await set_approval(cluster, "node3", "all", approves=True, allows_repeat=True)
        await until_finished(cluster, "all")
        assert set(sums(cluster, "all")) == {4}


@on_virtual_time
async def test_absent_site_delays_only_the_repeated_round_and_no_leader_can_omit_it(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        await run(cluster, study("first", last=1))
        cluster.kill("node3")
        await cluster.wait_for_leader()
        await start(cluster, "node0", study("second", last=3))
        assert (await problem_of_wait(cluster, "second")).command == "p2pfl-node study approve second"

        cluster.start("node3")
        await cluster.until(lambda: states(cluster)["second"].trained_rounds == 1, within_s=100)
        cluster.kill("node3")
        await until_finished(cluster, "second")
        assert sums(cluster, "second")[-1] == 3


@on_virtual_time
async def test_members_reject_a_cohort_that_exposes_a_site(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        await run(cluster, study("first", last=1))
        with mock.patch.object(SecAggCollector, "_possible_cohort", _first_three_once_all_have_finished):
            await start(cluster, "node0", study("second", last=1))
            await cluster.run(PATIENCE_S)
        assert not sums(cluster, "second")
        assert any("node3, which has not agreed" in line.text for line in cluster.log)


def _first_three_once_all_have_finished(_collector, round_):
    return THREE.sites if len(round_.finished) == 4 else None


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("agrees", [True, False])
@on_virtual_time
async def test_round_after_a_refusal_is_repeated_only_if_the_site_agrees(tmp_path, agrees):
    async with consortium(tmp_path) as (cluster, _):
        await start(cluster, "node0", study("long", last=None, interval_s=5.0))
        await cluster.until(lambda: "long" in states(cluster) and states(cluster)["long"].trained_rounds == 2)
        await set_approval(cluster, "node3", "long", approves=False)
        await cluster.until(lambda: sums(cluster, "long")[-1] == 3)  # a new model needs no agreement
        await submit_request(cluster, "node0", RollBack(2))

        problem = await problem_of_wait(cluster, "long")
        assert "--allow-repeat" in problem.todo
        assert "p2pfl-node study stop long" in problem.todo
        assert details(cluster, "node3", "long").exposure is None  # its approval means that it takes part again

        count = len(sums(cluster, "long"))
        await set_approval(cluster, "node3", "long", approves=not agrees, allows_repeat=agrees)
        await cluster.until(lambda: len(sums(cluster, "long")) > count)
        assert sums(cluster, "long")[count] == (3 if agrees else 4)


@on_virtual_time
async def test_former_member_blocks_no_new_study(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        await run(cluster, study("all", last=1))
        await start(cluster, "node0", study("three", last=1, privacy=THREE))
        await remove_member(cluster, "node3", "node3")
        cluster.kill("node3")
        await until_finished(cluster, "three")


@pytest.mark.release
@on_virtual_time
async def test_sealed_study_can_not_repeat_a_secure_sum_without_one_site(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        await run(cluster, study("all", last=1))
        await start(cluster, "node0", study("three", last=1, privacy=Privacy("sealed", sites=THREE.sites)))
        await problem_of_wait(cluster, "three")
        await set_approval(cluster, "node3", "three", approves=True, allows_repeat=True)
        await until_finished(cluster, "three")
