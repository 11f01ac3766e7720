"""The sites' gains are results: they outlast restarts, reach a node that was down, and belong to one end of a study."""

import contextlib
import copy
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError, RemoteError
from appliance.node.handlers.site_gains import complete_record
from appliance.protocol import study_validation
from appliance.protocol.gain_reports import Figures, GainRecord, GainReport
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy
from appliance.site.alone_orders import AloneResult
from tests.simulated.virtual.amending import amend, decide, state_at
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import run_at_node, start, submit_request
from tests.simulated.virtual.table_studies import CONSENSUS, is_finished, prepare_sites, slow_ticks, study

pytestmark = pytest.mark.slow
SITES = ("node0", "node1", "node2")


@pytest.fixture(autouse=True)
def _any_task(monkeypatch):
    """Virtual trainers run no scripts."""
    monkeypatch.setattr(study_validation, "find_site_gains_error", lambda _: "")


@contextlib.asynccontextmanager
async def finished_study(folder, **keys):
    with slow_ticks():
        async with running(folder, nodes=3, start=False, consensus=CONSENSUS) as cluster:
            prepare_sites(cluster, ())
            cluster.start()
            await cluster.wait_for_leader()
            await cluster.run(1)

            privacy = Privacy("sealed", sites=SITES, trusted_sites=True, **keys)
            await start(cluster, "node0", study("s", "toy", 1, privacy=privacy))
            await cluster.until(lambda: is_finished(cluster, "s"), within_s=600)
            await cluster.run(2)
            yield cluster


def handler(cluster, site):
    return cluster[site]._dispatcher.handlers.gains


def result_at(cluster, site, *, more_samples=0):
    [order] = handler(cluster, site).list_orders()
    samples = cluster[site]._services.participant_jobs.evaluations.get("s").metrics.samples + more_samples
    return AloneResult(record=GainRecord(ending=order.ending, state="done", samples=samples, alone=Figures(loss=7.0)))


async def submit(cluster, site, result):
    await run_at_node(cluster, site, handler(cluster, site).on_result(result))


def states(cluster, site):
    return [each.state for each in cluster[site].summary("s").gains.sites]


@on_virtual_time
async def test_figures_reach_a_node_that_was_down_and_outlast_their_site(tmp_path):
    async with finished_study(tmp_path, site_gains="shared") as cluster:
        cluster.kill("node0")
        await submit(cluster, "node2", result_at(cluster, "node2"))
        await submit(cluster, "node1", result_at(cluster, "node1", more_samples=1))
        cluster.kill("node2")
        await cluster.run(1)
        cluster.start("node0", "node2")
        await cluster.run(30)
        assert not handler(cluster, "node2").list_orders()

        cluster.kill("node2")
        cluster.kill("node0")
        await cluster.run(1)
        cluster.start("node0")
        await cluster.run(30)
        assert states(cluster, "node0") == ["pending", "other rows", "done"]
        record = handler(cluster, "node0").store.get(state_at(cluster, "node0", "s").start, "node2")
        assert record.global_model == Figures(loss=record.global_model.loss)  # no more than of training alone


async def extend(cluster):
    revision = await amend(cluster, "node0", "s", last=3)
    for site in SITES[1:]:
        await decide(cluster, site, revision)
    await cluster.until(lambda: state_at(cluster, "node2", "s").trained_rounds == 3, within_s=600)
    await cluster.until(lambda: is_finished(cluster, "s"), within_s=600)


@on_virtual_time
async def test_restored_site_neither_replaces_its_record_nor_uses_an_older_evaluation(tmp_path):
    async with finished_study(tmp_path, site_gains="shared") as cluster:
        older_record = result_at(cluster, "node2").record
        older_evaluation = cluster["node2"]._services.participant_jobs.evaluations.get("s")
        await extend(cluster)
        result = result_at(cluster, "node2")
        await submit(cluster, "node2", result)
        await cluster.run(10)
        state = state_at(cluster, "node0", "s")
        handler(cluster, "node0").on_message("node2", GainReport(state.start, older_record))

        assert cluster["node0"].summary("s").gains.sites[2].version == 3
        assert complete_record(result, state, older_evaluation).global_model is None

        models = state.lineage.models
        previous = replace(older_evaluation, model=models[-2].digest)
        assert complete_record(result, state, previous).version is None
        lineage = SimpleNamespace(models=models, head=models[-1], last_entry=models[-1])  # as after ``study stop``
        assert complete_record(result, SimpleNamespace(study=state.study, lineage=lineage), previous).version == 2


@on_virtual_time
async def test_report_that_is_ahead_of_the_receivers_log_arrives_later(tmp_path, monkeypatch):
    async with finished_study(tmp_path, site_gains="shared") as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(handler(cluster, "node0"), "_is_current", lambda *_: False)
            await submit(cluster, "node2", result_at(cluster, "node2"))
            await cluster.run(10)
            assert states(cluster, "node0")[2] == "pending"

        await cluster.run(10)
        assert states(cluster, "node0")[2] == "done"


@on_virtual_time
async def test_order_waits_for_an_initial_model_that_the_node_lacks(tmp_path, monkeypatch):
    async with finished_study(tmp_path, site_gains="shared") as cluster:
        state = copy.copy(state_at(cluster, "node2", "s"))
        state.study = replace(state.study, initial="study:first")
        gains = handler(cluster, "node2")

        for is_stored in (False, True):
            with monkeypatch.context() as patch:
                patch.setattr(gains, "_models", SimpleNamespace(has={state.initial.digest: is_stored}.get))
                assert gains._find_order(state).awaits_base != is_stored


@on_virtual_time
async def test_extension_outdates_the_figures_and_a_deletion_ends_the_orders(tmp_path):
    async with finished_study(tmp_path, site_gains="shared") as cluster:
        result = result_at(cluster, "node2")
        await submit(cluster, "node2", result)
        await extend(cluster)

        assert states(cluster, "node0") == ["pending"] * 3
        assert [order.rounds for order in handler(cluster, "node2").list_orders()] == [3]
        with pytest.raises(OperatorError):
            await submit(cluster, "node2", result)

        await submit_request(cluster, "node0", SetStudyState("s", "delete"))
        await cluster.run(5)
        assert not handler(cluster, "node2").list_orders()


@on_virtual_time
async def test_study_without_the_key_has_no_orders_and_takes_no_report(tmp_path):
    async with finished_study(tmp_path) as cluster:
        state = state_at(cluster, "node1", "s")
        report = GainReport(state.start, GainRecord(ending=state.digest, state="failed"))

        assert not handler(cluster, "node1").list_orders()
        assert cluster["node1"].summary("s").gains is None
        with pytest.raises(RemoteError):
            handler(cluster, "node1").on_message("node2", report)
