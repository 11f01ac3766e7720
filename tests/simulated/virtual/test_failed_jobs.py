"""A failed job of a round is repeated, or the leader resigns."""

import functools

import pytest

from appliance.common.errors import ApplianceError
from appliance.federation.sealed.aggregator_jobs import SealedAggregatorJobs
from appliance.federation.secagg.jobs import SecAggJobs
from appliance.federation.secagg.share_store import ShareStore
from appliance.federation.secagg.unmasking import SeedRecovery
from appliance.node.handlers.aggregator_jobs import AggregatorJobs
from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.node_process import current_process

DEADLINE_S = 300.0
RECOVERY_S = 60.0
"""Shorter than the deadline, so that no timeout of the round can hide a stall."""

LEADER_JOBS = {
    "key": ("sum", AggregatorJobs, "begin_term"),
    "initial-model": ("sum", AggregatorJobs, "restore_model"),
    "decrypt-shares": ("sum", AggregatorJobs, "decrypt"),
    "recover-seeds": ("sum", SeedRecovery, "add_shares"),
    "unmask": ("sum", SecAggJobs, "unmask"),
    "start-round": ("sealed", SealedAggregatorJobs, "start_round"),
    "token": ("sealed", SealedAggregatorJobs, "sign_token"),
    "decrypt-update": ("sealed", AggregatorJobs, "decrypt"),
    "add-update": ("sealed", SealedAggregatorJobs, "add_update"),
    "receipt": ("sealed", SealedAggregatorJobs, "seal_receipt"),
    "aggregate": ("sealed", SealedAggregatorJobs, "aggregate"),
    "proposal": ("sealed", SealedAggregatorJobs, "seal_proposed"),
}
MEMBER_JOBS = {
    "save-shares": ("sum", ShareStore, "save"),
    "send-shares": ("sum", SecAggJobs, "seal_unmask_shares"),
}
JOBS = LEADER_JOBS | MEMBER_JOBS


def break_job(monkeypatch, cluster, job, *, failures):
    """Make a job fail this often on the first leader that runs it. Return the list of its failures."""
    _, owner, name = JOBS[job]
    original = getattr(owner, name)
    failed = []

    @functools.wraps(original)
    def run(*arguments, **options):
        process = current_process.get()
        is_leader = cluster.processes.get(cluster.leader) is process
        is_affected = process in failed if failed else is_leader
        if is_affected and len(failed) < failures:
            failed.append(process)
            raise ApplianceError("the job has failed")
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, run)
    return failed


async def train_with_broken_job(tmp_path, monkeypatch, job, *, failures, nodes=3):
    exchange, _, _ = JOBS[job]
    privacy = Privacy(exchange=exchange, trusted_sites=nodes < 3)
    rounds = Rounds(interval_s=0.0, deadline_s=DEADLINE_S, quorum=nodes)
    async with running(tmp_path, start=False, nodes=nodes, privacy=privacy, rounds=rounds) as cluster:
        failed = break_job(monkeypatch, cluster, job, failures=failures)
        cluster.start()
        await cluster.wait_for_round(2, within_s=RECOVERY_S)

        assert failed
        assert [model.updates for model in cluster.lineage[1:3]] == [nodes, nodes]


@pytest.mark.ci_cases("key", "recover-seeds", "save-shares")
@pytest.mark.parametrize("job", JOBS)
@on_virtual_time
async def test_job_that_fails_once_costs_no_round(tmp_path, monkeypatch, job):
    await train_with_broken_job(tmp_path, monkeypatch, job, failures=1)


@pytest.mark.ci_cases("key", "unmask", "token")
@pytest.mark.parametrize("job", LEADER_JOBS)
@on_virtual_time
async def test_job_that_keeps_failing_on_one_leader_costs_no_round(tmp_path, monkeypatch, job):
    await train_with_broken_job(tmp_path, monkeypatch, job, failures=10**6)


@on_virtual_time
async def test_only_node_requests_its_key_until_it_has_one(tmp_path, monkeypatch):
    monkeypatch.setitem(JOBS, "key", ("sealed", AggregatorJobs, "begin_term"))
    await train_with_broken_job(tmp_path, monkeypatch, "key", failures=4, nodes=1)
