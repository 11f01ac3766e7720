"""What a status shows is true at each moment."""

import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.local.cluster_checks import is_retraining
from appliance.operator.views import ProblemView
from appliance.protocol.requests import SetStudyState
from tests.virtual.cluster import QUICK, running
from tests.virtual.loop import on_virtual_time


@on_virtual_time
async def test_a_finished_update_is_not_shown_while_its_training_is(tmp_path: Path) -> None:
    """The demonstration takes both at once for a second training, and fails."""
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.reaches(1)
        node = cluster["node0"]
        work = node._services.participant_jobs
        train, shown = work.train, []

        def watched(*what: Any) -> Any:
            finished = train(*what)
            shown.append(is_retraining(node.status()))  # the event loop has not heard of the end yet
            return finished

        vars(work)["train"] = watched
        await cluster.advances(2)
        assert shown
        assert not any(shown)


@on_virtual_time
async def test_what_stood_in_a_rounds_way_is_over_once_a_round_is_committed(tmp_path: Path) -> None:
    """Also on a node that leads no more, and so never aggregates again."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(2)
        for node in cluster.up.values():
            node._dispatcher._executor.report_fault("aggregation", OperatorError("the study is deleted"))
        assert len(cluster.faults()) == 3
        await cluster.advances(1)
        await cluster.until(lambda: not cluster.faults())


HOURLY = replace(QUICK, interval_s=3600.0)


@on_virtual_time
async def test_a_node_that_is_back_is_not_down_until_the_next_round(tmp_path: Path) -> None:
    """That may be an hour away, or a night, and a rolling restart waits for it."""
    async with running(tmp_path, nodes=3, rounds=HOURLY) as cluster:
        leader = await cluster.led()
        name, other = (node for node in cluster.configs if node != leader)
        cluster.kill(name)
        await cluster.reaches(1, leader, other)
        assert {cluster[each].status().nodes[name].text for each in (leader, other)} == {"is down"}
        cluster.start(name)
        await cluster.until(lambda: len(cluster.up) == 3)
        await cluster.run(30)
        assert cluster[leader].status().round == 2, "no other round was open"
        for node in cluster.up.values():
            status = node.status()
            assert (status.problems, status.verdict, status.nodes[name].state) == ([], "All is well.", "waiting")


@on_virtual_time
async def test_a_trainer_that_is_back_or_gone_is_known_before_the_next_round(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=HOURLY) as cluster:
        leader = await cluster.led()
        name, _ = (node for node in cluster.configs if node != leader)

        def seen() -> set[str]:
            return {node.status().nodes[name].text for node in cluster.up.values()}

        await cluster.reaches(1)
        trainer = cluster[name]._services.trainer
        vars(trainer)["gone"] = True
        await cluster.until(lambda: seen() == {"is missing: its trainer does not run"}, within_s=10)
        vars(trainer)["gone"] = False
        await cluster.until(lambda: seen() == {"waits for the next round"}, within_s=10)


@on_virtual_time
async def test_an_emptied_folder_is_told_of_the_node_whose_it_is(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=5) as cluster:
        await cluster.reaches(3)
        leader = await cluster.led()
        emptied, other = [name for name in cluster.configs if name != leader][:2]
        cluster.files_are_damaged()
        cluster.kill(emptied)
        shutil.rmtree(cluster.states[emptied])
        cluster.start(emptied)

        def told() -> list[ProblemView]:
            return [each for each in cluster[other].status().problems if "went back" in each.what]

        await cluster.until(told)
        [problem] = told()
        assert problem.what.startswith(f"The log of {emptied}: it went back from entry ")
        assert (problem.node, problem.command) == (emptied, ""), "nothing is to be typed, and least of all here"
        assert other not in problem.todo


@on_virtual_time
async def test_a_wrong_clock_is_named_on_all_nodes(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.skew["node2"] = timedelta(hours=3)
        cluster.start()
        await cluster.reaches(1)
        for node in cluster.up.values():
            [problem] = node.status().problems
            assert (problem.kind, problem.node, problem.on) == ("clock", "node2", "node2")
            assert problem.what == "The clock of node2 is 3 h 0 min ahead of the others."


@on_virtual_time
async def test_a_wrong_name_of_the_cluster_is_named_on_all_nodes(tmp_path: Path) -> None:
    """Consensus hears nothing from that node, as if its network was broken."""
    async with running(tmp_path, nodes=3, start=False) as cluster:
        wrong = replace(cluster.configs["node2"].cluster, name="typo")
        cluster.change(["node2"], cluster=wrong)
        cluster.start()
        await cluster.reaches(1, "node0", "node1")
        await cluster.run(65)
        for node in cluster.up.values():
            problems = {each.kind: each for each in node.status().problems}
            assert "site-down" not in problems
            assert (problems["cluster-name"].node, problems["cluster-name"].on) == ("node2", "node2")
            assert "takes the cluster's name for typo" in problems["cluster-name"].what


@on_virtual_time
async def test_what_happened_is_told_on_all_nodes(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        leader = await cluster.led()
        name, other = (node for node in cluster.configs if node != leader)
        [study] = cluster[name].studies()
        await cluster[name].submit_request(SetStudyState(study.study.name, "pause"))
        cluster.kill(other)
        await cluster.run(30)
        for node in (leader, name):
            told = [event.text for event in cluster[node].history()]
            assert told[-2:] == [f"{name} has the study {study.study.name} pause", f"{other} is down."]
            assert f"{leader} leads term {cluster[node].status().term}" in told
