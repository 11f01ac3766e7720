"""A node with many finished and archived studies does hardly more work than a node with one of each kind."""

import asyncio

import msgspec
import pytest

from appliance.federation.studies.archival import ArchivedStudy
from appliance.federation.studies.provenance import find_origins
from appliance.federation.studies.snapshot import StudySnapshot
from appliance.node.api.console import POLL_INTERVAL_S, EventFeed, Subscription
from appliance.node.api.metrics import render_metrics
from appliance.node.api.node_interface import BackendSlot
from appliance.node.api.study_review import encode_review
from appliance.node.status import study_events
from appliance.protocol.settings import Privacy, Rounds
from tests.results.workloads import copy_studies, idle_cluster
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.operators import start, toy_study

SITES = 3
ROUNDS = 2
IDLE_S = 10
"""Long enough that one more periodic check in the measured interval does not matter."""
COPIES = 30
"""The number of finished studies of each of four kinds."""


def _private_study(name, last):
    return msgspec.structs.replace(toy_study(name, last, exchange="sum"), privacy=Privacy("sum", epsilon=8.0))


async def _finish(cluster, study):
    await start(cluster, cluster.leader, study)
    for node in cluster.up.values():
        await cluster.until(lambda node=node: study.name in node._core.studies.by_name)
        await cluster.until(lambda node=node: not node._core.studies.index.unfinished)


def _archive_copies(node, count):
    """Archive the private study again and again, as if another site had deleted as many."""
    studies = node._core.studies.by_name
    saved = StudySnapshot.from_state(studies["private"])
    origin = find_origins(studies)["private"]
    archive = node._services.archive
    archive.enable(0)
    for index in range(1, count + 1):
        assert archive.add(ArchivedStudy(saved=saved, origin=origin, index=index, cause="deleted", by="other"))


async def _in_leader(cluster, work):
    await cluster.loop.create_task(work, context=cluster.processes[cluster.leader].context)


class _Console:
    """A page that is connected to a node's event stream."""

    def __init__(self, slot):
        self._feed = EventFeed(slot)
        self._subscription = Subscription(with_lineage=False, revision="")
        self.received = 0

    async def follow(self, polls):
        self.received = 0
        for _ in range(polls):
            self._feed.poll(asyncio.get_running_loop().time())
            self.received += len(self._feed.take_events(self._subscription))
            await asyncio.sleep(POLL_INTERVAL_S * 1.01)


async def _count_work(folder, copies):
    """Return the leader's count for each kind of work."""
    async with idle_cluster(folder, SITES, 1) as (cluster, meter):
        leader = cluster[cluster.leader]
        await _finish(cluster, _private_study("private", 1))
        await _finish(cluster, analysis(rounds=Rounds(interval_s=0.0)))
        await _finish(cluster, toy_study("continued", 1, exchange="sum", initial="study:private"))
        for node in cluster.up.values():
            copy_studies(node, copies)
        _archive_copies(leader, copies)
        await cluster.run(1)
        counts = {}

        async def count(kind, work, units=1):
            measured = await meter.measure(cluster, _in_leader(cluster, work), units)
            counts[kind] = measured["leader_calls"]

        async def count_console(kind):
            await console.follow(polls=2)
            await count(kind, console.follow(polls=25))
            counts[f"{kind}, bytes"] = console.received

        await count("idle second", cluster.run(IDLE_S), IDLE_S)
        slot = BackendSlot()
        with slot.attach(leader):
            console = _Console(slot)
            await count_console("idle console")

            await start(cluster, cluster.leader, _private_study("next", 50))
            warm_round = leader._core.studies.next_round + 2
            await cluster.wait_for_round(warm_round)
            await count("round", cluster.wait_for_round(warm_round + ROUNDS), ROUNDS)
            await count_console("training console")

        async def scrape():
            render_metrics(leader, folder)

        async def request_study():
            leader.studies_named("next", archived=True)
            leader.active_status("next")
            leader.lineage(study="next")
            leader.summary("continued")
            await leader.model("continued")
            leader.studies_named("private@1", archived=True)
            leader._variants.find_coverage(toy_study("proposed"), cluster.leader, None)

        await scrape()
        await count("scrape", scrape())
        await count("request", request_study())

        await encode_review(leader, "next")
        await count("review", encode_review(leader, "next"))
        return counts


@pytest.fixture(scope="module")
def counts(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(study_events, "OUTCOME_DURATION_S", 0.0)  # the copies stand for studies that ended long ago
        return [run_on_virtual_time(_count_work(tmp_path_factory.mktemp("nodes"), copies)) for copies in (1, COPIES)]


@pytest.mark.release
@pytest.mark.parametrize(
    "work",
    [
        "idle second",
        "round",
        "request",
        "scrape",
        "idle console",
        "idle console, bytes",
        "training console",
        "training console, bytes",
    ],
)
def test_work_does_not_grow_with_finished_studies(counts, work):
    few, many = counts
    assert few[work] > 0
    assert many[work] <= 1.05 * few[work]


@pytest.mark.release
def test_review_compares_with_each_finished_study_but_builds_no_view_of_it(counts):
    few, many = counts
    added_studies = 4 * (COPIES - 1)
    assert (many["review"] - few["review"]) / added_studies <= 20  # a view takes more than 100 calls
