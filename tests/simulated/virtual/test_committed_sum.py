"""Events between the commit of a masked sum and the commit of its model."""

import shutil

import pytest

from appliance.evidence import check
from appliance.protocol.operator_requests import SetStudyState
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.committed_sum_helpers import SETTINGS, commit_masked_sum
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence, set_approval, start, submit_request, toy_study


@on_virtual_time
async def test_deleting_a_study_while_its_sum_is_unmasked_delays_no_other(tmp_path):
    async with running(tmp_path, nodes=4, **SETTINGS) as cluster:
        await cluster.wait_for_round(2)
        _, unmask = await commit_masked_sum(cluster)
        await start(cluster, "node0", toy_study("other", 1, exchange="sum"))
        await submit_request(cluster, "node0", SetStudyState("toy", "delete"))
        unmask()
        await cluster.until(lambda: cluster.lineage[-1].study == "other" and cluster.lineage[-1].updates, within_s=5)


@pytest.mark.release
@pytest.mark.parametrize("command", ["pause", "stop"])
@on_virtual_time
async def test_masked_sum_of_a_halted_study_does_not_block_the_next_study(tmp_path, command):
    async with running(tmp_path, nodes=4, **SETTINGS) as cluster:
        await cluster.wait_for_round(2)
        await start(cluster, "node0", toy_study("other", 50, exchange="sum"))
        await submit_request(cluster, "node0", SetStudyState("toy", "pause"))
        await cluster.until(lambda: cluster.lineage[-1].study == "other")
        await submit_request(cluster, "node0", SetStudyState("toy", "resume"))
        leader, _ = await commit_masked_sum(cluster)
        await submit_request(cluster, "node0", SetStudyState("other", command))
        before = len(cluster.lineage)
        cluster.kill(leader)
        await cluster.run(3)
        cluster.start()
        await cluster.until(lambda: any(each.study == "toy" and each.updates for each in cluster.lineage[before:]))


@pytest.mark.release
@on_virtual_time
async def test_round_is_discarded_if_too_few_voters_have_their_shares(tmp_path):
    async with running(tmp_path, nodes=5, **SETTINGS) as cluster:
        await cluster.wait_for_round(2)
        leader, _ = await commit_masked_sum(cluster)
        down, *without_shares, _ = sorted(cluster.configs.keys() - {leader})
        before = len(cluster.lineage)
        for name in cluster.configs:
            cluster.kill(name)
        cluster.allow_file_loss()
        for name in without_shares:
            shutil.rmtree(cluster.state_dirs[name] / "locks")
        cluster.start(*sorted(cluster.configs.keys() - {down}))
        await cluster.until(lambda: len(cluster.lineage) > before, within_s=120)
        assert cluster.lineage[before].rolled_back_to == cluster.lineage[before - 1].version
        cluster.start(down)
        await cluster.until(lambda: cluster.lineage[-1].updates, within_s=60)


@on_virtual_time
async def test_evidence_verifies_if_a_site_refuses_after_contributing(tmp_path):
    async with running(tmp_path, nodes=4, **SETTINGS) as cluster:
        await cluster.wait_for_round(2)
        leader, unmask = await commit_masked_sum(cluster)
        site = next(name for name in cluster[leader]._core.studies.masked_sum.members if name != leader)
        await set_approval(cluster, site, "toy", approves=False)
        unmask()
        await cluster.run_rounds(2)
        await cluster.run(2)
        file = tmp_path / "evidence.json"
        file.write_bytes(await read_evidence(cluster, leader, "toy"))
        assert check.check(file, tmp_path / "c/node0/tls/ca.pem", [], root=check.RootOfTrust([list(cluster.configs)]))
