"""Several studies in one cluster: each is scheduled in turn and has its own lineage, independently of the others."""

import asyncio
import shutil
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import RequestId, StudyName
from appliance.common.model_metadata import GlobalModel
from appliance.common.settings import Rounds, Training
from appliance.protocol.requests import Request, SetStudyState, StartStudy
from tests.virtual.cluster import TOY, Cluster, running
from tests.virtual.loop import on_virtual_time
from tests.virtual.operators import ask, ask_first, decide, start, toy_study

SHORT = Rounds(last=2, interval_s=0, deadline_s=60)


def lineage(cluster: Cluster, study: StudyName) -> list[GlobalModel]:
    """Return the committed results of a study."""
    return [model for model in cluster.lineage if model.study == study]


def states(cluster: Cluster) -> list[dict[StudyName, str]]:
    """Return the study states on each running node; empty for a node that is still starting."""
    nodes = [life.node for life in cluster.lives.values()]
    return [{} if node is None else {found.view.name: found.view.state for found in node.studies()} for node in nodes]


async def ends(cluster: Cluster, *studies: StudyName) -> None:
    """Wait until all running nodes show these studies as finished."""
    await cluster.until(lambda: all(seen.get(name) == "finished" for seen in states(cluster) for name in studies))


@on_virtual_time
async def test_studies_run_sequentially(tmp_path: Path) -> None:
    """Each ends by evaluating its last model, and the next one starts training within 5 s."""
    async with running(tmp_path, rounds=SHORT) as cluster:
        await cluster.reaches(0)
        for number, name in enumerate(("second", "third")):
            await start(cluster, f"node{number}", toy_study(name))
        trained: dict[StudyName, float] = {}
        committed: dict[StudyName, float] = {}
        while not all(seen.get("third") == "finished" for seen in states(cluster)):
            await cluster.run(0.1)
            committed |= {cluster.lineage[-1].study: cluster.loop.time()}
            opening = cluster[await cluster.led()]._core.participant.round_announcement
            if opening is not None and opening.kind == "train":
                trained.setdefault(opening.study, cluster.loop.time())
        assert [model.study for model in cluster.lineage] == ["toy"] * 4 + ["second"] * 5 + ["third"] * 5
        for before, after in (("toy", "second"), ("second", "third")):
            assert trained[after] - committed[before] < 5
        for name in ("toy", "second", "third"):
            assert [model.is_tally for model in lineage(cluster, name)].count(True) == 1
            last = cluster["node0"].lineage(1, name)[0]
            assert last.metrics is not None, "its last model was not evaluated"
        assert not cluster.faults()


@on_virtual_time
async def test_concurrent_starts_with_same_name_create_one_study(tmp_path: Path) -> None:
    """The other site gets an error."""
    async with running(tmp_path) as cluster:
        await cluster.reaches(0)
        studies = toy_study("mortgages", 1), toy_study("mortgages", 2)
        asking = [start(cluster, name, study) for name, study in zip(("node1", "node2"), studies, strict=True)]
        answers = await asyncio.gather(*asking, return_exceptions=True)
        [refusal] = [answer for answer in answers if answer is not None]
        assert isinstance(refusal, OperatorError)
        assert "there is a study mortgages already, started at node" in str(refusal)
        cluster.invariants.effects.check()
        await ask(cluster, "node3", SetStudyState("toy", "stop"))
        await ends(cluster, "mortgages")


@on_virtual_time
async def test_concurrent_deletes_apply_once(tmp_path: Path) -> None:
    """One request is rejected, and the history records a single deletion."""
    async with running(tmp_path) as cluster:
        await cluster.reaches(0)
        asking = [ask(cluster, name, SetStudyState("toy", "delete")) for name in ("node1", "node2")]
        answers = await asyncio.gather(*asking, return_exceptions=True)
        assert [answer is None for answer in answers].count(True) == 1
        await cluster.until(lambda: not any(states(cluster)))
        for life in cluster.lives.values():
            assert life.node is not None
            told = [event.text for event in life.node.history() if event.text.endswith("deletes the study toy")]
            assert len(told) == 1


@on_virtual_time
async def test_unapproved_study_blocks_no_other_study_and_causes_no_election(tmp_path: Path) -> None:
    async with running(tmp_path, rounds=SHORT, start=False) as cluster:
        ask_first(cluster, "node2", "node3", "node4")
        cluster.start()
        await cluster.until(lambda: all(states(cluster)))
        await start(cluster, "node0", toy_study("wanted"))
        for name in ("node2", "node3"):
            await decide(cluster, name, "wanted", approves=True)
        await ends(cluster, "wanted")
        assert not lineage(cluster, "toy")
        term = cluster[await cluster.led()].status().term
        await cluster.run(100)
        [toy] = [found.view for found in cluster["node1"].studies() if found.view.name == "toy"]
        assert toy.text == "is waiting for approvals: it has 2 of 3"
        assert cluster[await cluster.led()].status().term == term
        await decide(cluster, "node4", "toy", approves=True)
        await ends(cluster, "toy")
        assert {model.updates for model in lineage(cluster, "toy")[1:]} == {3}


@on_virtual_time
async def test_leader_aggregates_study_that_its_site_refused(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        leader = await cluster.led()
        await decide(cluster, leader, "toy", approves=False)
        await cluster.advances(3)
        newest = cluster.lineage[-1]
        assert (newest.leader, newest.updates, newest.absent) == (leader, 2, {leader: "approval"})


@on_virtual_time
async def test_each_site_keeps_local_metrics_of_last_model(tmp_path: Path) -> None:
    """They must survive a restart, because that model is not evaluated again."""
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await ends(cluster, "toy")
        cluster.kill("node1")
        cluster.start("node1")
        await cluster.until(lambda: "node1" in cluster.up and cluster["node1"].status().judged)
        found = [cluster[name].status() for name in cluster.configs]
        here, together = [status.here for status in found], found[0].judged
        assert together is not None
        assert together.version == lineage(cluster, "toy")[-1].version
        assert {each and each.version for each in here} == {together.version}
        assert sum(each.metrics.samples for each in here if each) == together.metrics.samples


@on_virtual_time
async def test_paused_study_resumes_from_its_latest_model(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(2)
        await start(cluster, "node1", toy_study("urgent", 2))
        await ask(cluster, "node2", SetStudyState("toy", "pause"))
        await ends(cluster, "urgent")
        paused = len(lineage(cluster, "toy"))
        await cluster.run(10)
        assert len(lineage(cluster, "toy")) == paused
        await ask(cluster, "node0", SetStudyState("toy", "resume"))
        await cluster.advances(2)
        assert lineage(cluster, "toy")[paused].base == lineage(cluster, "toy")[paused - 1].digest


@on_virtual_time
async def test_study_starts_from_best_model_of_another_study(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await ends(cluster, "toy")
        with pytest.raises(OperatorError, match="initial: there is no study unknown that has a model"):
            await start(cluster, "node1", toy_study("later", initial="study:unknown"))
        await start(cluster, "node1", toy_study("later", initial="study:toy"))
        await ends(cluster, "later")
        best = cluster["node0"]._core.studies.by_name["toy"].lineage.best
        assert best is not None
        assert lineage(cluster, "later")[0].digest == best[0].digest


@on_virtual_time
async def test_initial_model_stays_pinned_while_its_source_study_is_deleted(tmp_path: Path) -> None:
    """Two studies start from the same model. The starting site keeps it until both are committed."""
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await ends(cluster, "toy")
        requests, may_ask = cluster["node1"]._dispatcher.requests, asyncio.Event()
        at_once = requests.submit

        async def held_back(request: Request, id_: RequestId | None = None) -> None:
            if isinstance(request, StartStudy) and request.study.name == "later":
                await may_ask.wait()
            await at_once(request, id_)

        vars(requests)["submit"] = held_back
        later = asyncio.create_task(start(cluster, "node1", toy_study("later", initial="study:toy")))
        await cluster.until(lambda: cluster["node1"]._core.pinned)
        await start(cluster, "node1", toy_study("sooner", initial="study:toy"))
        for study in ("sooner", "toy"):
            await ask(cluster, "node0", SetStudyState(study, "delete"))
        await cluster.run(5)
        may_ask.set()
        await later
        await ends(cluster, "later")
        assert not cluster["node1"]._core.pinned


@on_virtual_time
async def test_deleting_study_removes_its_models(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await start_when_led(cluster, "gone")
        await ends(cluster, "toy", "gone")
        models = lineage(cluster, "gone")
        assert all(cluster.holds(name, models[-1]) for name in cluster.configs)
        await ask(cluster, "node2", SetStudyState("gone", "delete"))
        own = {model.digest for model in models} - {model.digest for model in lineage(cluster, "toy")}
        await cluster.until(lambda: not any(node._core.stored & own for node in cluster.up.values()))
        await cluster.until(lambda: not any(cluster.holds(name, models[-1]) for name in cluster.configs))


@on_virtual_time
async def test_study_runs_after_its_starting_site_is_lost(tmp_path: Path) -> None:
    """One starting site is the leader, and the other is a follower."""
    async with running(tmp_path, nodes=6, rounds=Rounds(last=8, interval_s=5, deadline_s=60)) as cluster:
        await cluster.reaches(0)
        leader = await cluster.led()
        other = next(name for name in cluster.configs if name != leader)
        for seed, (name, study) in enumerate(((leader, "second"), (other, "third")), start=1):
            await start(cluster, name, msgspec.structs.replace(toy_study(study), training=Training(seed=seed)))
        firsts = {found.initial.digest for found in cluster[leader]._core.studies.by_name.values()}
        assert len(firsts) == 3, "the initial models are not distinct"
        await cluster.run(20)
        cluster.kill(leader)
        cluster.kill(other)
        await ends(cluster, "toy", "second", "third")
        assert not cluster.faults()


async def start_when_led(cluster: Cluster, study: StudyName) -> None:
    """Start a second study once the first has its initial model."""
    await cluster.reaches(0)
    await start(cluster, "node1", toy_study(study))


@on_virtual_time
async def test_large_study_definition_is_committed_despite_leader_crash(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, rounds=SHORT) as cluster:
        await cluster.reaches(0)
        leader = await cluster.led()
        asked = next(name for name in cluster.configs if name != leader)
        study = toy_study("long", task=msgspec.structs.replace(TOY, options={"x": "y" * 12_000}))
        asking = asyncio.create_task(start(cluster, asked, study))
        consensus = cluster[leader]._services.consensus
        before = consensus.status().last_index  # type: ignore[attr-defined]
        await cluster.until(lambda: consensus.status().last_index > before + 3)  # type: ignore[attr-defined]
        cluster.kill(leader)
        await asking
        cluster.start(leader)
        await ends(cluster, "long")
        assert [found.study for found in cluster[leader].studies()][-1] == study


@pytest.mark.parametrize("emptied", [False, True])
@on_virtual_time
async def test_lagging_node_restores_all_studies_from_one_snapshot(tmp_path: Path, emptied: bool) -> None:
    """This also holds if its state directory was erased."""
    async with running(tmp_path, rounds=SHORT, compact_after=6) as cluster:
        await cluster.reaches(1)
        name = next(name for name in cluster.configs if name != cluster.leader)
        cluster.kill(name)
        others = sorted(cluster.up)
        for study in ("second", "third"):
            await start(cluster, others[0], toy_study(study))
        await ask(cluster, others[1], SetStudyState("second", "pause"))
        await ends(cluster, "third")
        await start(cluster, others[0], toy_study("endless", None))
        if emptied:
            cluster.files_are_damaged()
            shutil.rmtree(cluster.states[name])
        came_at = cluster.loop.time()
        cluster.start(name)
        await cluster.until(lambda: cluster.lineage[-1].updates == len(cluster.configs))
        asked = [line for line in cluster.said("requesting a consensus snapshot", name) if line.at > came_at]
        assert len(asked) == 1
        assert {each["second"] for each in states(cluster)} == {"paused"}
        assert len({str(each) for each in states(cluster)}) == 1
        assert not cluster.faults()
