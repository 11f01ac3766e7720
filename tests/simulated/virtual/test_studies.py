"""Several studies in one cluster: each is scheduled in turn and has its own lineage, independently of the others."""

import asyncio
import shutil
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import RequestId, StudyName
from appliance.protocol.operator_requests import Request, SetStudyState, StartStudy
from appliance.protocol.settings import Rounds, Training
from tests.simulated.virtual.cluster import TOY, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, start, submit_request, toy_study
from tests.simulated.virtual.studies_helpers import SHORT, lineage, states, wait_until_finished


@on_virtual_time
async def test_concurrent_starts_with_same_name_create_one_study(tmp_path: Path) -> None:
    """The other site gets an error."""
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(0)
        studies = toy_study("mortgages", 1), toy_study("mortgages", 2)
        asking = [start(cluster, name, study) for name, study in zip(("node1", "node2"), studies, strict=True)]
        results = await asyncio.gather(*asking, return_exceptions=True)
        [error] = [result for result in results if result is not None]
        assert isinstance(error, OperatorError)
        assert "there is a study mortgages already, started at node" in str(error)
        cluster.invariants.effects.check()
        await submit_request(cluster, "node3", SetStudyState("toy", "stop"))
        await wait_until_finished(cluster, "mortgages")


@on_virtual_time
async def test_concurrent_deletes_apply_once(tmp_path: Path) -> None:
    """One request is rejected, and the history records a single deletion."""
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(0)
        asking = [submit_request(cluster, name, SetStudyState("toy", "delete")) for name in ("node1", "node2")]
        results = await asyncio.gather(*asking, return_exceptions=True)
        assert [result is None for result in results].count(True) == 1
        await cluster.until(lambda: not any(states(cluster)))
        for process in cluster.processes.values():
            assert process.node is not None
            events = [event.text for event in process.node.history() if event.text.endswith("deletes the study toy")]
            assert len(events) == 1


@pytest.mark.release
@on_virtual_time
async def test_unapproved_study_blocks_no_other_study_and_causes_no_election(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=SHORT, start=False) as cluster:
        require_approval(cluster, "node2", "node3", "node4")
        cluster.start()
        await cluster.until(lambda: all(states(cluster)))
        await start(cluster, "node0", toy_study("wanted"))
        for name in ("node2", "node3"):
            await set_approval(cluster, name, "wanted", approves=True)
        await wait_until_finished(cluster, "wanted")
        assert not lineage(cluster, "toy")
        term = cluster[await cluster.wait_for_leader()].status().term
        await cluster.run(100)
        [toy] = [info.view for info in cluster["node1"].studies() if info.view.name == "toy"]
        assert toy.text == "is waiting for approvals: it has 2 of 3"
        assert cluster[await cluster.wait_for_leader()].status().term == term
        await set_approval(cluster, "node4", "toy", approves=True)
        await wait_until_finished(cluster, "toy")
        assert {model.updates for model in lineage(cluster, "toy")[1:]} == {3}


@on_virtual_time
async def test_leader_aggregates_study_that_its_site_refused(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        await set_approval(cluster, leader, "toy", approves=False)
        await cluster.run_rounds(3)
        newest = cluster.lineage[-1]
        assert (newest.leader, newest.updates, newest.absent) == (leader, 2, {leader: "approval"})


@on_virtual_time
async def test_each_site_keeps_local_metrics_of_last_model(tmp_path: Path) -> None:
    """They must survive a restart, because that model is not evaluated again."""
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await wait_until_finished(cluster, "toy")
        cluster.kill("node1")
        cluster.start("node1")
        await cluster.until(lambda: "node1" in cluster.up and cluster["node1"].status().judged)
        info = [cluster[name].status() for name in cluster.configs]
        local, overall = [status.here for status in info], info[0].judged
        assert overall is not None
        assert overall.version == lineage(cluster, "toy")[-1].version
        assert {each and each.version for each in local} == {overall.version}
        assert sum(each.metrics.samples for each in local if each) == overall.metrics.samples


@on_virtual_time
async def test_paused_study_resumes_from_its_latest_model(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(2)
        await start(cluster, "node1", toy_study("urgent", 2))
        await submit_request(cluster, "node2", SetStudyState("toy", "pause"))
        await wait_until_finished(cluster, "urgent")
        paused = len(lineage(cluster, "toy"))
        await cluster.run(10)
        assert len(lineage(cluster, "toy")) == paused
        await submit_request(cluster, "node0", SetStudyState("toy", "resume"))
        await cluster.run_rounds(2)
        assert lineage(cluster, "toy")[paused].base == lineage(cluster, "toy")[paused - 1].digest


@on_virtual_time
async def test_study_starts_from_best_model_of_another_study(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await wait_until_finished(cluster, "toy")
        with pytest.raises(OperatorError, match=r"initial: .*no study unknown"):
            await start(cluster, "node1", toy_study("later", initial="study:unknown"))
        await start(cluster, "node1", toy_study("later", initial="study:toy"))
        await wait_until_finished(cluster, "later")
        best = cluster["node0"]._core.studies.by_name["toy"].lineage.best
        assert best is not None
        assert lineage(cluster, "later")[0].digest == best[0].digest


@on_virtual_time
async def test_initial_model_stays_pinned_while_its_source_study_is_deleted(tmp_path: Path) -> None:
    """Two studies start from the same model. The starting site keeps it until both are committed."""
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await wait_until_finished(cluster, "toy")
        requests, may_submit = cluster["node1"]._dispatcher.handlers.requests, asyncio.Event()
        submit = requests.submit

        async def delayed_submit(request: Request, id_: RequestId | None = None) -> None:
            if isinstance(request, StartStudy) and request.study.name == "later":
                await may_submit.wait()
            await submit(request, id_)

        vars(requests)["submit"] = delayed_submit
        later = asyncio.create_task(start(cluster, "node1", toy_study("later", initial="study:toy")))
        await cluster.until(lambda: cluster["node1"]._core.retention.pinned)
        await start(cluster, "node1", toy_study("sooner", initial="study:toy"))
        for study in ("sooner", "toy"):
            await submit_request(cluster, "node1", SetStudyState(study, "delete"))
        await cluster.run(5)
        may_submit.set()
        await later
        await wait_until_finished(cluster, "later")
        assert not cluster["node1"]._core.retention.pinned


@on_virtual_time
async def test_deleting_study_removes_its_models(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await start_second_study(cluster, "gone")
        await wait_until_finished(cluster, "toy", "gone")
        models = lineage(cluster, "gone")
        assert all(cluster.has_model(name, models[-1]) for name in cluster.configs)
        await submit_request(cluster, "node2", SetStudyState("gone", "delete"))
        own = {model.digest for model in models} - {model.digest for model in lineage(cluster, "toy")}
        await cluster.until(lambda: not any(node._core.stored & own for node in cluster.up.values()))
        await cluster.until(lambda: not any(cluster.has_model(name, models[-1]) for name in cluster.configs))


@pytest.mark.release
@on_virtual_time
async def test_study_runs_after_its_starting_site_is_lost(tmp_path: Path) -> None:
    """One starting site is the leader, and the other is a follower."""
    async with running(tmp_path, nodes=6, rounds=Rounds(last=8, interval_s=5, deadline_s=60)) as cluster:
        await cluster.wait_for_round(0)
        leader = await cluster.wait_for_leader()
        other = next(name for name in cluster.configs if name != leader)
        for seed, (name, study) in enumerate(((leader, "second"), (other, "third")), start=1):
            await start(cluster, name, msgspec.structs.replace(toy_study(study), training=Training(seed=seed)))
        initial_digests = {info.initial.digest for info in cluster[leader]._core.studies.by_name.values()}
        assert len(initial_digests) == 3, "the initial models are not distinct"
        await cluster.run(20)
        cluster.kill(leader)
        cluster.kill(other)
        await wait_until_finished(cluster, "toy", "second", "third")
        assert not cluster.faults()


async def start_second_study(cluster: Cluster, study: StudyName) -> None:
    """Start a second study once the first has its initial model."""
    await cluster.wait_for_round(0)
    await start(cluster, "node1", toy_study(study))


@pytest.mark.release
@on_virtual_time
async def test_large_study_definition_is_committed_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await cluster.wait_for_round(0)
        leader = await cluster.wait_for_leader()
        asked = next(name for name in cluster.configs if name != leader)
        study = toy_study("long", task=msgspec.structs.replace(TOY, options={"x": "y" * 12_000}))
        asking = asyncio.create_task(start(cluster, asked, study))
        consensus = cluster[leader]._services.consensus
        before = consensus.status().last_index  # type: ignore[attr-defined]
        await cluster.until(lambda: consensus.status().last_index > before + 3)  # type: ignore[attr-defined]
        cluster.kill(leader)
        await asking
        cluster.start(leader)
        await wait_until_finished(cluster, "long")
        assert [info.study for info in cluster[leader].studies()][-1] == study


@pytest.mark.release
@pytest.mark.parametrize("emptied", [False, True])
@on_virtual_time
async def test_lagging_node_restores_all_studies_from_one_snapshot(tmp_path: Path, emptied: bool) -> None:
    """This also holds if its state directory was erased."""
    async with running(tmp_path, rounds=SHORT, compact_after=6) as cluster:
        await cluster.wait_for_round(1)
        name = next(name for name in cluster.configs if name != cluster.leader)
        cluster.kill(name)
        others = sorted(cluster.up)
        for study in ("second", "third"):
            await start(cluster, others[0], toy_study(study))
        await submit_request(cluster, others[1], SetStudyState("second", "pause"))
        await wait_until_finished(cluster, "third")
        if emptied:
            cluster.allow_file_loss()
            shutil.rmtree(cluster.state_dirs[name])
        came_at = cluster.loop.time()
        cluster.start(name)
        await wait_until_finished(cluster, "third")  # with further entries, the leader could compact its log again
        await start(cluster, others[0], toy_study("endless", None))
        await cluster.until(lambda: cluster.lineage[-1].updates == len(cluster.configs))
        asked = [line for line in cluster.find_logs("requesting a consensus snapshot", name) if line.at > came_at]
        assert len(asked) == 1
        assert {each["second"] for each in states(cluster)} == {"paused"}
        assert len({str(each) for each in states(cluster)}) == 1
        assert not cluster.faults()
