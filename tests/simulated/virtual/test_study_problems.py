"""Every node reports a study that makes no progress, with the sites that it waits for."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.node.status.study_stalls import stall_limit_s
from appliance.protocol.operator_requests import RemoveMember, RollBack, SetStudyState
from appliance.protocol.settings import Privacy, Rounds, Training
from appliance.sdk.views.problems import ProblemView
from tests.simulated.virtual.cluster import TOY, Cluster, running
from tests.simulated.virtual.earlier_release import running_earlier
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import set_approval, start, submit_request, toy_study

SHARED = Privacy("sum", site_metrics="shared")
ROUNDS = Rounds(interval_s=0.0, deadline_s=5.0)


def problems(cluster: Cluster, kind: str) -> list[ProblemView]:
    return [each for node in cluster.up.values() for each in node.status().problems if each.kind == kind]


async def reported_by_all(cluster: Cluster, kind: str) -> list[ProblemView]:
    for _ in range(60):
        if len(found := problems(cluster, kind)) == len(cluster.up) > 0:
            return found
        await cluster.run(1.0)
    raise AssertionError([node.status().problems for node in cluster.up.values()])


@pytest.mark.release
@pytest.mark.parametrize("privacy", [Privacy("sealed"), SHARED], ids=["sealed", "sum"])
@on_virtual_time
async def test_stall_names_site_that_never_finishes(tmp_path: Path, privacy: Privacy) -> None:
    def training_s(_: object, node: str) -> float:
        return 1000.0 if node == "node2" else 0.1

    async with running(tmp_path, nodes=3, privacy=privacy, rounds=ROUNDS, training_s=training_s) as cluster:
        found = await reported_by_all(cluster, "study-stalled")
        assert all(each.waits_for == ["node2"] and each.stops for each in found)
        assert all((each.since_s or 0) > stall_limit_s(ROUNDS) for each in found)
        await submit_request(cluster, "node0", SetStudyState("toy", "pause"))
        await cluster.until(lambda: not problems(cluster, "study-stalled"))


@pytest.mark.release
@on_virtual_time
async def test_failing_study_is_reported_and_the_studies_beside_it_are_not(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=replace(ROUNDS, last=1)) as cluster:
        await cluster.wait_for_round(0)
        failing = toy_study("failing", task=replace(TOY, options={"odd": "raises", "at": [1, 2]}))
        await start(cluster, "node0", replace(failing, rounds=ROUNDS))
        await start(cluster, "node0", replace(toy_study("endless"), rounds=replace(ROUNDS, interval_s=100.0)))
        await start(cluster, "node0", replace(toy_study("short"), rounds=ROUNDS))
        found = await reported_by_all(cluster, "quorum-missing")
        assert {(each.study, tuple(each.waits_for)) for each in found} == {("failing", ("node1", "node2"))}
        assert not problems(cluster, "study-stalled")


@pytest.mark.release
@on_virtual_time
async def test_missing_cohort_member_is_named_and_leader_is_not_replaced(tmp_path: Path) -> None:
    """The study begins before protocol 3, so that a removal releases the site."""
    async with running_earlier(tmp_path, 2, nodes=4, privacy=SHARED, rounds=ROUNDS) as (cluster, release):
        await cluster.wait_for_round(1)
        await release.upgrade(cluster)
        await cluster.wait_for_round(3)
        leader = await cluster.wait_for_leader()
        [view] = cluster[leader].status().studies
        assert sum(result.share for result in view.site_results.values()) == pytest.approx(1.0)
        assert cluster[leader].lineage()[view.site_results_version].sites == view.site_results != {}
        missing = next(name for name in cluster.configs if name != leader)
        cluster.kill(missing)
        await cluster.run_rounds(2)
        await submit_request(cluster, leader, RollBack(2))
        await cluster.run(stall_limit_s(ROUNDS) + 5)
        assert [each.waits_for for each in problems(cluster, "cohort-missing")] == [[missing]] * 3
        assert not problems(cluster, "study-stalled")
        assert not cluster.find_logs("allowing the election of another leader")
        for name in list(cluster.up)[:2]:
            await submit_request(cluster, name, RemoveMember(missing))
        await cluster.run_rounds(1)
        assert not problems(cluster, "cohort-missing")


@on_virtual_time
async def test_released_cohort_below_quorum_is_reported(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, privacy=SHARED, rounds=ROUNDS, start=False) as cluster:
        cluster.start("node0", "node1", "node2")
        await cluster.wait_for_round(3, "node0", "node1", "node2")
        await set_approval(cluster, "node2", "toy", approves=False)
        cluster.start("node3")
        await cluster.run_rounds(2)
        await submit_request(cluster, "node0", RollBack(2))
        await reported_by_all(cluster, "cohort-too-small")


@pytest.mark.release
@on_virtual_time
async def test_vote_of_sites_without_an_auroc_names_the_loss(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=replace(ROUNDS, last=1)) as cluster:
        await cluster.wait_for_round(0)
        study = toy_study("rare", exchange="sum", task=replace(TOY, options={"classes": 2, "validation": 19}))
        rounds, training = replace(ROUNDS, watch="auroc", patience=1), Training(learning_rate=0.5)
        await start(cluster, "node0", replace(study, rounds=rounds, privacy=SHARED, training=training))

        def finished():
            return [each for each in cluster["node0"].status().studies if each.name == "rare" and each.cause]

        await cluster.until(finished)
        [view] = finished()
        assert (view.watch, view.decided_by) == ("auroc", ["loss"])
        assert view.cause.startswith("loss has not improved")
        assert any("vote by the loss" in note for note in view.notes)
