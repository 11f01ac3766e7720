"""A site's last failure stays with its study, and a released traceback reaches only its recipients."""

import contextlib

import pytest

from appliance.common.errors import OperatorError, RemoteError
from appliance.federation.runtime.job_dependencies import FailedWork
from appliance.protocol.failure_reports import FailedRevision, FailureRecord, FailureReport, ReleasedTraceback
from appliance.protocol.messages import CodeFailure, SiteProblem
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy
from appliance.site.work_orders import WorkOrder
from tests.simulated.virtual.amending import amend, state_at, withdraw
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import run_at_node, start, submit_request
from tests.simulated.virtual.table_studies import CONSENSUS, is_finished, prepare_sites, slow_ticks, study

pytestmark = pytest.mark.slow
SITES = ("node0", "node1", "node2")
ROW = "the row of Jane Doe"


@contextlib.asynccontextmanager
async def finished_study(folder, *, gone=(), exchange="sealed", **rounds):
    """Yield a cluster that has finished node0's study ``s``, without the trainers of the sites in ``gone``."""
    with slow_ticks():
        async with running(folder, nodes=3, start=False, consensus=CONSENSUS) as cluster:
            prepare_sites(cluster, ())
            cluster.start()
            await cluster.wait_for_leader()
            await cluster.run(1)
            for site in gone:
                trainer(cluster, site).gone = True

            privacy = Privacy(exchange, sites=SITES, trusted_sites=True)
            await start(cluster, "node0", study("s", "toy", 1, privacy=privacy, **rounds))
            await cluster.until(lambda: is_finished(cluster, "s"), within_s=600)
            await cluster.run(2)
            yield cluster


def trainer(cluster, site):
    return cluster[site]._services.trainer


def view(cluster, site):
    """Return the study's view from the cache of finished studies, or None while the node replays its log."""
    if site not in cluster.up:
        return None
    return next((each for each in cluster[site].status().studies if each.name == "s"), None)


def failures(cluster, site):
    found = view(cluster, site)
    if found is None:
        return {}
    return {name: (each.exception, each.round, each.revision) for name, each in found.failures.items()}


def fail(cluster, site, exception, study_round):
    state = state_at(cluster, site, "s")
    order = WorkOrder("train", 99, None, state.study, study_round=study_round, started_at=state.started_at)
    problem = SiteProblem("s", state.started_at, "other", CodeFailure(exception))
    trainer(cluster, site).failed_work.append(FailedWork(order, problem))


def traceback(cluster, recipient):
    revision = FailedRevision(number=1, digest=state_at(cluster, "node2", "s").digest, by=recipient)
    return ReleasedTraceback(revision=revision, at=1.0, recipients=(recipient,), text=ROW)


async def restart(cluster, *sites):
    for site in sites:
        cluster.kill(site)
    await cluster.run(1)
    cluster.start(*sites)


def sites_with_row(cluster):
    paths = {site: directory.rglob("*") for site, directory in cluster.state_dirs.items()}
    return {site for site in paths for path in paths[site] if path.is_file() and ROW.encode() in path.read_bytes()}


@on_virtual_time
async def test_failure_and_traceback_reach_a_node_that_was_down_and_go_with_the_study(tmp_path):
    async with finished_study(tmp_path) as cluster:
        cluster.kill("node0")
        fail(cluster, "node2", "KeyError", 2)
        await cluster.run(1)
        fail(cluster, "node2", "IndexError", 3)
        started_at = state_at(cluster, "node2", "s").started_at
        release = cluster["node2"].release_traceback("s", started_at, traceback(cluster, "node0"))
        await run_at_node(cluster, "node2", release)
        await cluster.run(3)

        await restart(cluster, "node2")
        cluster.start("node0")
        expected = {"node2": ("IndexError", 3, 1)}
        await cluster.until(lambda: all(failures(cluster, site) == expected for site in SITES))
        await cluster.run(10)
        assert sites_with_row(cluster) == {"node0", "node2"}
        assert [view(cluster, site).failures["node2"].has_traceback for site in SITES] == [True, False, True]
        with pytest.raises(OperatorError):
            cluster["node1"].traceback("s", "node2")

        cluster.kill("node2")
        await restart(cluster, "node0")
        await cluster.until(lambda: failures(cluster, "node0") == expected)
        await cluster.run(30)
        assert cluster["node0"].traceback("s", "node2").text == ROW
        assert not cluster.find_logs(ROW)

        await submit_request(cluster, "node0", SetStudyState("s", "delete"))
        cluster.start("node2")
        await cluster.run(30)
        assert not sites_with_row(cluster)


@on_virtual_time
async def test_acknowledged_failure_is_not_sent_again_and_a_misaddressed_traceback_is_rejected(tmp_path, monkeypatch):
    async with finished_study(tmp_path) as cluster:
        fail(cluster, "node2", "KeyError", 1)
        await cluster.run(10)

        handler = cluster["node1"]._dispatcher.handlers.failures
        record = FailureRecord(traceback=traceback(cluster, "node0"))
        with pytest.raises(RemoteError):
            handler.on_message("node2", FailureReport(state_at(cluster, "node1", "s").start, record))

        received = []
        monkeypatch.setattr(handler, "on_message", lambda _, message: received.append(message))
        await cluster.run(10)
        assert failures(cluster, "node1") == {"node2": ("KeyError", 1, 1)}
        assert not received


@on_virtual_time
async def test_failure_keeps_its_revision_and_proposer_after_a_withdrawal(tmp_path):
    async with finished_study(tmp_path) as cluster:
        for site in ("node0", "node2"):
            trainer(cluster, site).gone = True
        revision = await amend(cluster, "node1", "s", last=5)
        await cluster.until(lambda: state_at(cluster, "node2", "s").digest == revision.digest)
        fail(cluster, "node2", "KeyError", 2)
        await cluster.until(lambda: failures(cluster, "node0"))

        await withdraw(cluster, "node1", revision)
        await cluster.until(lambda: view(cluster, "node0").revision == 1)
        failure = view(cluster, "node0").failures["node2"]
        assert (failure.revision, failure.digest, failure.proposed_by) == (2, revision.digest, "node1")
        assert "withdrawn" in failure.text


@on_virtual_time
async def test_named_site_that_never_trained_is_listed_until_an_amendment_removes_it(tmp_path):
    async with finished_study(tmp_path, gone=["node2"], quorum=2) as cluster:
        assert view(cluster, "node0").never_trained == ["node2"]
        assert "node2" in view(cluster, "node0").never_trained_warning

        await amend(cluster, "node0", "s", last=2, sites=SITES[:2])
        await cluster.until(lambda: view(cluster, "node0").trained_rounds == 2, within_s=600)
        assert not view(cluster, "node0").never_trained


@pytest.mark.release
@on_virtual_time
async def test_validation_only_site_is_not_listed_as_never_trained(tmp_path):
    async with finished_study(tmp_path, gone=["node2"], exchange="sum", validation_only=("node2",)) as cluster:
        assert not view(cluster, "node0").never_trained
