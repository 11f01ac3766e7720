"""A study's own sites: its beginning, its quorum, who controls it, and that it yields if it can't advance."""

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.operator_requests import RemoveMember, RollBack, SetStudyState
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, start, submit_request
from tests.simulated.virtual.study_sites_helpers import (
    DEADLINE_S,
    idle_cluster,
    study_of,
    trained,
    until_finished,
    view,
)

SITES = ("node0", "node1", "node2")


def problems(cluster, node, name):
    return [each for each in cluster[node].status().problems if each.study == name]


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_only_the_named_sites_train_and_all_members_store_the_models(tmp_path, exchange):
    async with idle_cluster(tmp_path) as cluster:
        await until_finished(cluster, "toy")
        await start(cluster, "node0", study_of("three", SITES, exchange=exchange))
        await until_finished(cluster, "three")
        assert {(model.members, model.updates, len(model.absent)) for model in trained(cluster, "three")} == {(3, 3, 0)}
        await cluster.until(lambda: all(cluster.has_model(name, cluster.lineage[-1]) for name in cluster.configs))
        for name, node in cluster.up.items():
            assert (list(view(cluster, name, "three").sites), view(cluster, name, "three").needs) == ([*SITES], 2)
            assert not node.status().problems


@pytest.mark.release
@on_virtual_time
async def test_study_begins_once_all_its_sites_have_decided_and_yields_meanwhile(tmp_path):
    async with idle_cluster(tmp_path, start=False) as cluster:
        require_approval(cluster, "node3")
        cluster.start()
        await until_finished(cluster, "toy")
        await start(cluster, "node0", study_of("four", (*SITES, "node3")))
        await start(cluster, "node0", study_of("later"))
        await until_finished(cluster, "later")
        await cluster.until(lambda: problems(cluster, "node4", "four"))
        [problem] = problems(cluster, "node4", "four")
        assert (problem.on, problem.command) == ("node3", "p2pfl-node study approve four")
        assert (view(cluster, "node4", "four").undecided, view(cluster, "node4", "four").model) == (["node3"], None)
        await set_approval(cluster, "node3", "four", approves=False)
        await until_finished(cluster, "four")
        assert {model.updates for model in trained(cluster, "four")} == {3}


@on_virtual_time
async def test_only_its_sites_control_a_study(tmp_path):
    async with idle_cluster(tmp_path) as cluster:
        await until_finished(cluster, "toy")
        await start(cluster, "node0", study_of("four", (*SITES, "node3"), last=None))
        await cluster.until(lambda: len(trained(cluster, "four")) > 1)
        await set_approval(cluster, "node3", "four", approves=False)
        for outsider, cause in (("node3", "has refused"), ("node4", "is not a site of")):
            for request in (*(SetStudyState("four", to) for to in ("pause", "stop", "delete")), RollBack(0)):
                with pytest.raises(OperatorError, match=f"{outsider} {cause} .* ask node0, node1 or node2"):
                    await submit_request(cluster, outsider, request)
        await submit_request(cluster, "node1", RollBack(0))
        await submit_request(cluster, "node2", SetStudyState("four", "stop"))
        await until_finished(cluster, "four")


@pytest.mark.release
@on_virtual_time
async def test_approving_a_finished_study_gives_no_control(tmp_path):
    async with idle_cluster(tmp_path, nodes=4, start=False) as cluster:
        require_approval(cluster, "node3")
        cluster.start()
        await until_finished(cluster, "toy")
        await set_approval(cluster, "node3", "toy", approves=True)
        with pytest.raises(OperatorError, match="can't delete it"):
            await submit_request(cluster, "node3", SetStudyState("toy", "delete"))


@pytest.mark.ci_cases("sum")
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_private_study_that_yields_spends_no_budget_on_its_interrupted_round(tmp_path, exchange):
    """The budget covers exactly ``rounds.last`` rounds, so the study would never finish."""
    async with idle_cluster(tmp_path, nodes=4) as cluster:
        await until_finished(cluster, "toy")
        for name, sites in (("private", None), ("other", SITES)):
            study = study_of(name, sites, last=3, exchange=exchange, quorum=len(sites or cluster.configs))
            await start(cluster, "node0", replace(study, privacy=replace(study.privacy, epsilon=4.0)))
        await cluster.until(lambda: (each := view(cluster, "node0", "private")) and each.trained_rounds == 1)
        cluster.kill("node3")
        await until_finished(cluster, "other")
        cluster.start("node3")
        await until_finished(cluster, "private")
        assert view(cluster, "node0", "private").trained_rounds == 3
        assert not list(cluster.state_dirs["node0"].glob("trainer/checkpoint/private-*"))


@pytest.mark.release
@on_virtual_time
async def test_member_can_leave_and_the_quorum_stays(tmp_path):
    """A majority of the remaining three sites would be two."""
    async with idle_cluster(tmp_path, nodes=4) as cluster:
        await until_finished(cluster, "toy")
        await start(cluster, "node0", study_of("all", last=None, quorum=4))
        await start(cluster, "node0", study_of("majority"))
        await cluster.until(lambda: trained(cluster, "all"))
        await submit_request(cluster, "node3", RemoveMember("node3"))
        cluster.kill("node3")
        await until_finished(cluster, "majority")
        assert (view(cluster, "node0", "all").needs, view(cluster, "node0", "majority").needs) == (4, 3)
        await cluster.until(lambda: problems(cluster, "node0", "all"))
        [problem] = problems(cluster, "node0", "all")
        assert problem.command == "p2pfl-node study stop all"
        assert 'initial = "study:all"' in problem.todo


def lose_trainer(cluster, site):
    cluster[site]._services.trainer.gone = True


def hang(cluster, site):
    draw = cluster.observer.training_s
    cluster.observer.training_s = lambda random, name: 1e4 if name == site else draw(random, name)


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@pytest.mark.parametrize(
    "fault",
    [lambda cluster, site: cluster.kill(site), lambda cluster, site: cluster.full_disks.add(site), lose_trainer, hang],
    ids=["down", "disk", "trainer", "hangs"],
)
@on_virtual_time
async def test_study_that_can_not_advance_yields_and_is_explained(tmp_path, exchange, fault):
    async with idle_cluster(tmp_path, nodes=4) as cluster:
        await until_finished(cluster, "toy")
        await start(cluster, "node0", study_of("all", last=None, quorum=4, exchange=exchange))
        await cluster.until(lambda: trained(cluster, "all"))
        fault(cluster, "node3")
        await cluster.wait_for_leader()
        await start(cluster, "node0", study_of("three", SITES, last=None, exchange=exchange))
        await cluster.until(lambda: len(trained(cluster, "three")) >= 3, within_s=3 * DEADLINE_S)
        await cluster.until(lambda: any(each.waits_for == ["node3"] for each in problems(cluster, "node0", "all")), 60)
        assert {model.updates for model in trained(cluster, "all")} == {4}


@pytest.mark.release
@on_virtual_time
async def test_node_fetches_the_models_of_a_study_that_ended_while_it_was_away(tmp_path):
    async with idle_cluster(tmp_path, nodes=4) as cluster:
        await until_finished(cluster, "toy")
        cluster.kill("node3")
        await cluster.wait_for_leader()
        for name in ("first", "second"):
            await start(cluster, "node0", study_of(name))
            await until_finished(cluster, name)
        cluster.start("node3")
        retained = cluster["node0"]._core.stored
        assert len(retained) > 4
        await cluster.until(lambda: "node3" in cluster.up and cluster["node3"]._core.stored >= retained, within_s=40)
