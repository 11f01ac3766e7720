"""A node's status is accurate at all times."""

import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import is_retraining
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.studies import StudyView
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import BACK_TO_BACK_ROUNDS, TOY, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study


@on_virtual_time
async def test_status_never_shows_pending_update_and_its_training_together(tmp_path: Path) -> None:
    """The demo would interpret that as retraining, and fail."""
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.wait_for_round(1)
        node = cluster["node0"]
        jobs = node._services.participant_jobs
        train, shown = jobs.train, []

        def watched(*args: Any) -> Any:
            finished = train(*args)
            shown.append(is_retraining(node.status()))  # before the event loop handles the result
            return finished

        vars(jobs)["train"] = watched
        await cluster.run_rounds(2)
        assert shown
        assert not any(shown)


@pytest.mark.release
@on_virtual_time
async def test_aggregation_fault_is_cleared_by_next_committed_round(tmp_path: Path) -> None:
    """This includes nodes that do not lead, and so do not aggregate again."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(2)
        for node in cluster.up.values():
            node._dispatcher._executor.report_fault("aggregation", OperatorError("the study is deleted"))
        assert len(cluster.faults()) == 3
        await cluster.run_rounds(1)
        await cluster.until(lambda: not cluster.faults())


HOURLY = replace(BACK_TO_BACK_ROUNDS, interval_s=3600.0)


@pytest.mark.release
@on_virtual_time
async def test_restarted_node_is_shown_as_up_before_next_round(tmp_path: Path) -> None:
    """The next round may be hours away, and a rolling restart waits for this status."""
    async with running(tmp_path, nodes=3, rounds=HOURLY) as cluster:
        leader = await cluster.wait_for_leader()
        name, other = (node for node in cluster.configs if node != leader)
        cluster.kill(name)
        await cluster.wait_for_round(1, leader, other)
        assert {cluster[each].status().nodes[name].text for each in (leader, other)} == {"is down"}
        cluster.start(name)
        await cluster.until(lambda: len(cluster.up) == 3)
        await cluster.run(30)
        assert cluster[leader].status().round == 2, "another round has started"
        for node in cluster.up.values():
            status = node.status()
            assert (status.problems, status.verdict, status.nodes[name].state) == ([], "Cluster is healthy.", "waiting")


@on_virtual_time
async def test_trainer_availability_is_shown_before_next_round(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=HOURLY) as cluster:
        leader = await cluster.wait_for_leader()
        name, _ = (node for node in cluster.configs if node != leader)

        def seen() -> set[str]:
            return {node.status().nodes[name].text for node in cluster.up.values()}

        await cluster.wait_for_round(1)
        trainer = cluster[name]._services.trainer
        vars(trainer)["gone"] = True
        await cluster.until(lambda: seen() == {"is missing: its trainer does not run"}, within_s=10)
        vars(trainer)["gone"] = False
        await cluster.until(lambda: seen() == {"is waiting for the next round"}, within_s=10)


@pytest.mark.release
@on_virtual_time
async def test_erased_state_is_attributed_to_affected_node(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=5) as cluster:
        await cluster.wait_for_round(3)
        leader = await cluster.wait_for_leader()
        emptied, other = [name for name in cluster.configs if name != leader][:2]
        cluster.allow_file_loss()
        cluster.kill(emptied)
        shutil.rmtree(cluster.state_dirs[emptied])
        cluster.start(emptied)

        def rollback_problems() -> list[ProblemView]:
            return [each for each in cluster[other].status().problems if "rolled back" in each.what]

        await cluster.until(rollback_problems)
        [problem] = rollback_problems()
        assert problem.what.startswith(f"The log of {emptied}: it was rolled back from entry ")
        assert (problem.node, problem.command) == (emptied, ""), "the remedy needs no command"
        assert other not in problem.todo


@pytest.mark.release
@on_virtual_time
async def test_clock_skew_is_reported_on_all_nodes(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.skew["node2"] = timedelta(hours=3)
        cluster.start()
        await cluster.wait_for_round(1)
        for node in cluster.up.values():
            [problem] = node.status().problems
            assert (problem.kind, problem.node, problem.on) == ("clock", "node2", "node2")
            assert "3 h 0 min ahead" in problem.what


@pytest.mark.release
@on_virtual_time
async def test_cluster_name_mismatch_is_reported_on_all_nodes(tmp_path: Path) -> None:
    """To consensus, that node looks like one with a broken network."""
    async with running(tmp_path, nodes=3, rounds=replace(BACK_TO_BACK_ROUNDS, interval_s=10.0), start=False) as cluster:
        wrong = replace(cluster.configs["node2"].cluster, name="typo")
        cluster.configure(["node2"], cluster=wrong)
        cluster.start()
        await cluster.wait_for_round(1, "node0", "node1")
        await cluster.run(65)
        for node in cluster.up.values():
            problems = {each.kind: each for each in node.status().problems}
            assert "site-down" not in problems
            assert (problems["cluster-name"].node, problems["cluster-name"].on) == ("node2", "node2")
            assert "cluster name typo" in problems["cluster-name"].what


@pytest.mark.release
@on_virtual_time
async def test_event_history_is_shown_on_all_nodes(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        name, other = (node for node in cluster.configs if node != leader)
        [study] = cluster[name].studies()
        await cluster[name].submit_request(SetStudyState(study.study.name, "pause"))
        cluster.kill(other)
        await cluster.run(30)
        for node in (leader, name):
            events = [event.text for event in cluster[node].history()]
            assert events[-2:] == [f"{name} pauses the study {study.study.name}", f"{other} is down."]
            assert f"{leader} leads term {cluster[node].status().term}" in events


@on_virtual_time
async def test_status_is_not_healthy_while_the_log_does_not_commit(tmp_path, monkeypatch):
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        with monkeypatch.context() as patch:
            for name in cluster.up.keys() - {leader}:
                patch.setattr(cluster[name]._services.consensus._raft, "_maybe_send_prepare", lambda *_: None)
            await cluster.until(lambda: "commit" in cluster[leader].status().fault_areas, within_s=20.0)
            await cluster.until(
                lambda: all("healthy" not in node.status().verdict for node in cluster.up.values()), within_s=2.0
            )

        await cluster.run_rounds(2)
        assert not cluster.faults()


def _study(name: str, *sites: str, task: TaskSettings = TOY, **rounds: Any) -> Study:
    study = toy_study(name, 1000, task=task, exchange="sum")
    privacy = Privacy("sum", trusted_sites=True, sites=sites) if sites else study.privacy
    return replace(study, rounds=replace(study.rounds, **rounds), privacy=privacy)


def _view(cluster: Cluster, study: str, node: str = "node0") -> StudyView:
    return next(view for view in cluster[node].status().studies if view.name == study)


async def _replace_first_study(cluster: Cluster, *studies: Study) -> None:
    await cluster.wait_for_round(0)
    await submit_request(cluster, "node0", SetStudyState("toy", "delete"))
    await cluster.until(lambda: all(node._core.scheduler.training is None for node in cluster.up.values()))
    for study in studies:
        await start(cluster, study.privacy.sites[0] if study.privacy.sites else "node0", study)
        await cluster.run(3)


def _training_s(_: object, node: str) -> float:
    return 100.0 if node == "node1" else 1.0


@pytest.mark.release
@on_virtual_time
async def test_three_studies_show_their_own_states_and_raise_no_alarm(tmp_path: Path) -> None:
    slow = _study("slow", "node0", "node1", deadline_s=300.0)
    shared = _study("shared", "node1", "node2", deadline_s=10.0)
    apart = _study("apart", "node2", "node3", deadline_s=10.0, interval_s=20.0)
    async with running(tmp_path, nodes=4, training_s=_training_s) as cluster:
        await _replace_first_study(cluster, slow, shared, apart)
        await cluster.run(40)
        for name, node in cluster.up.items():
            status = node.status()
            assert [view.state for view in status.studies] == ["training"] * 3
            assert [site.training for site in status.nodes.values()][:2] == [None, "slow"]
            assert _view(cluster, "slow", name).sites["node0"].state == "finished"

            waiting = _view(cluster, "shared", name)
            assert waiting.sites["node1"].busy_with == "slow"
            assert (list(waiting.extended_wait.sites), waiting.extended_wait.command) == (["node1"], "")

        for _ in range(40):
            await cluster.run(4.7)
            for node in cluster.up.values():
                status = node.status()
                assert (status.problems, status.overdue_s, is_retraining(status)) == ([], 0.0, False)
        assert all(view.model.version for view in cluster["node0"].status().studies)


@pytest.mark.release
@on_virtual_time
async def test_study_that_lacks_a_site_is_reported_while_another_trains(tmp_path: Path) -> None:
    blocked = _study("blocked", "node2", "node3", grace_s=1.0)
    async with running(tmp_path, nodes=4, training_s=lambda *_: 2.0) as cluster:
        await _replace_first_study(cluster, _study("apart", "node0", "node1"), blocked)
        cluster.kill("node3")
        await cluster.run(20)

        problems = [problem for problem in cluster["node0"].status().problems if problem.study]
        assert [(each.study, each.waits_for, each.stops) for each in problems] == [("blocked", ["node3"], False)]
        assert all(site.state != "missing" for site in _view(cluster, "apart").sites.values())


@on_virtual_time
async def test_site_shows_an_analysis_beside_its_training(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, training_s=_training_s, start=False) as cluster:
        add_tables(cluster)
        cluster.start()
        await _replace_first_study(cluster, _study("slow", deadline_s=300.0))
        await start(cluster, "node0", analysis())
        await cluster.until(lambda: cluster["node0"].status().nodes["node1"].analysis == "stats")

        status = cluster["node0"].status()
        assert status.nodes["node1"].training == "slow"
        assert ([view.state for view in status.studies], status.problems) == (["training"] * 2, [])


@on_virtual_time
async def test_study_with_state_in_memory_holds_its_sites_and_warns_of_a_pause(tmp_path: Path) -> None:
    loop = _study("loop", task=TaskSettings(name="toy:make_momentum", code=TOY.code))
    async with running(tmp_path, nodes=3, training_s=lambda *_: 1.0) as cluster:
        await _replace_first_study(cluster, loop, _study("later"))

        later = _view(cluster, "later")
        assert (later.state, later.behind, later.pause_warning) == ("waiting", ["loop"], "")
        assert _view(cluster, "loop").pause_warning
        assert cluster["node0"].status().problems == []


@on_virtual_time
async def test_pause_keeps_the_work_of_a_site_that_has_no_checkpoints(tmp_path: Path) -> None:
    loop = _study("loop", task=TaskSettings(name="toy:make_momentum", code=TOY.code), deadline_s=300.0)
    async with running(tmp_path, nodes=1, training_s=lambda *_: 30.0) as cluster:
        await _replace_first_study(cluster, replace(loop, privacy=Privacy("sealed", trusted_sites=True)))
        await cluster.until(lambda: _view(cluster, "loop").trained_rounds == 1)
        await cluster.run(5)
        await submit_request(cluster, "node0", SetStudyState("loop", "pause"))
        assert cluster["node0"].status().nodes["node0"].training == "loop"
        await cluster.until(lambda: cluster["node0"].status().nodes["node0"].training is None)

        await submit_request(cluster, "node0", SetStudyState("loop", "resume"))
        await cluster.run(5)
        assert _view(cluster, "loop").trained_rounds == 2
