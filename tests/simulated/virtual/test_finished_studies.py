"""The cached views of the finished studies equal freshly built ones, whatever changes."""

import asyncio
import json
from unittest import mock

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from appliance.common.ids import start_id
from appliance.node.api.finished_feed import FinishedFeed
from appliance.node.api.metrics import render_metrics
from appliance.node.status.finished_studies import BATCH_SIZE
from appliance.protocol.data_reports import DataReport
from appliance.protocol.messages import SiteOverlap, SiteProblem
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from appliance.site.work_orders import ServerAppOutcome
from tests.results.workloads import copy_studies
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, set_approval, start, submit_request, toy_study

ONE_ROUND = Rounds(last=1, interval_s=0.0)


def assert_cache_is_current(node):
    monitor = node._monitor
    with mock.patch.object(monitor, "_disk_usage", return_value=None):  # other processes change the free space
        assert monitor.status() == monitor.active_status(also=node._core.studies.by_name)
    assert [details.view for details in node.studies()] == node.status().studies
    for details in node.studies():
        assert [details] == node.studies_named(details.view.name)


async def wait_until_finished(cluster, name):
    def is_finished(node):
        studies = node._core.studies
        return name in studies.by_name and name not in studies.index.unfinished

    await cluster.wait_for_leader()
    await cluster.until(lambda: all(map(is_finished, cluster.up.values())))
    await cluster.run(2)


class Page:
    """Follows the event ``finished``."""

    def __init__(self, node):
        self._node = node
        self._feed = FinishedFeed()
        self._revision = ""
        self.names = []

    def read_changes(self):
        """Return the names of the studies that the node sends."""
        assert_cache_is_current(self._node)
        self._feed.update(self._node.finished_studies())
        event = json.loads(self._feed.encode_changes(self._revision))
        self._revision = event["revision"]
        self.names = event["names"]
        return {entry["view"]["name"] for entry in event["changed"]}


@on_virtual_time
async def test_only_the_studies_that_a_request_changes_are_sent_again(tmp_path):
    async with running(tmp_path, nodes=4, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        page = Page(cluster["node0"])
        assert page.read_changes() == {"toy"}

        private = replace(toy_study("private", 1, exchange="sum"), privacy=Privacy("sum", epsilon=8.0))
        await start(cluster, "node0", private)
        assert page.read_changes() == set()
        await wait_until_finished(cluster, "private")
        assert page.read_changes() == {"private"}

        await start(cluster, "node0", toy_study("next", None, exchange="sum", initial="study:private"))
        await cluster.run_rounds(2)
        await submit_request(cluster, "node0", SetStudyState("next", "stop"))
        await wait_until_finished(cluster, "next")
        assert page.read_changes() == {"next"}

        await set_approval(cluster, "node1", "toy", approves=False)
        await cluster.run(1)
        assert page.read_changes() == {"toy"}

        # Without its source, nothing shows that the inherited epsilon comes from a built-in task.
        await submit_request(cluster, "node0", SetStudyState("private", "delete"))
        await cluster.run(1)
        assert page.read_changes() <= {"next"}
        assert page.names == ["toy", "next"]

        await start(cluster, "node0", toy_study("private", 2))
        await wait_until_finished(cluster, "private")
        assert page.read_changes() == {"private"}

        core = cluster["node0"]._core
        core.studies = type(core.studies).decode(core.studies.encode())  # as if it had received a snapshot
        assert page.read_changes() == set()

        await remove_member(cluster, "node3")
        await cluster.run(2)
        assert page.read_changes() == {"toy", "next", "private"}


def _report_from_peer(node, **fields):
    reports = node._dispatcher.handlers.peer_reports
    reports.on_report("node1", replace(reports.latest["node1"], **fields), node._services.wall_clock())


def _add_problem(node, state):
    _report_from_peer(node, problems=(SiteProblem("toy", state.started_at, "missing-column"),))


def _add_overlap(node, state):
    _report_from_peer(node, overlaps=(SiteOverlap("toy", state.started_at, "unknown"),))


def _add_data_report(node, state):
    start_key = start_id(state.digest, state.started_at)
    node._services.participant_jobs.data_reports.put(start_key, DataReport(warnings=("a warning",)))


def _add_server_app_outcome(node, state):
    start_key = start_id(state.digest, state.started_at)
    outcome = ServerAppOutcome(id=start_key, kind="agreed", text="files")
    node._dispatcher.handlers.server_apps._outcomes = {start_key: (outcome, False)}


@pytest.mark.parametrize("change", [_add_problem, _add_overlap, _add_data_report, _add_server_app_outcome])
@on_virtual_time
async def test_view_follows_what_is_not_replicated(tmp_path, change):
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        node = cluster["node0"]
        [before] = node.studies()

        change(node, node._core.studies.by_name["toy"])
        [after] = node.studies()
        assert after.view.notes != before.view.notes
        assert_cache_is_current(node)


@pytest.mark.release
@on_virtual_time
async def test_metrics_have_each_series_of_finished_and_running_studies_once(tmp_path):
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND, privacy=Privacy("sum", epsilon=8.0)) as cluster:
        await wait_until_finished(cluster, "toy")

        def scrape(name):
            text = render_metrics(cluster["node0"], tmp_path).decode()
            [family] = [each for each in text_string_to_metric_families(text) if each.name == name]
            return sorted((*sample.labels.values(), sample.value) for sample in family.samples)

        assert [study for study, _ in scrape("p2pfl_study_epsilon")] == ["toy"]
        study = replace(toy_study("next", 50, exchange="sum"), privacy=Privacy("sum", epsilon=8.0))
        await start(cluster, "node0", study)
        await cluster.run_rounds(3)
        assert [study for study, _ in scrape("p2pfl_study_epsilon")] == ["next", "toy"]
        assert len(scrape("p2pfl_site_left_out")) == 6
        assert {("finished", 1), ("training", 1)} <= set(scrape("p2pfl_studies"))

        await submit_request(cluster, "node0", SetStudyState("toy", "delete"))
        await cluster.run(1)
        assert [study for study, _ in scrape("p2pfl_study_epsilon")] == ["next"]


@on_virtual_time
async def test_views_are_built_in_batches_and_only_once(tmp_path):
    count = 3 * BATCH_SIZE + 1
    async with running(tmp_path, nodes=4, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        node = cluster["node0"]
        copy_studies(node, count)
        monitor = node._monitor

        async def assert_prepared_in_batches():
            with mock.patch.object(monitor, "_build_views", wraps=monitor._build_views) as build:
                preparation = asyncio.create_task(node.prepare_finished_studies())
                await asyncio.sleep(0)
                assert build.call_count == 1
                await preparation
                assert len(node.status().studies) == count
                assert [len(call.args[-1]) for call in build.call_args_list] == [BATCH_SIZE] * 3 + [1]
            assert_cache_is_current(node)

        await assert_prepared_in_batches()
        node._core.studies.protocol -= 1  # like a change of the members, this concerns every view
        await assert_prepared_in_batches()

        with mock.patch.object(monitor, "_with_notes", wraps=monitor._with_notes) as add_notes:
            node.status()
        assert add_notes.call_count <= 2

        _add_problem(node, node._core.studies.by_name["toy"])
        with mock.patch.object(node, "_details", wraps=node._details) as build_details:
            node.studies()
        assert build_details.call_count == 1
