"""In a consortium, a site keeps the best model and the evidence of a study that another member has deleted."""

import errno
import json
import os
import shutil

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.evidence import check, store
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Models, Rounds
from appliance.sdk.review.builder import build_review
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence, start, submit_request, toy_study
from tests.simulated.virtual.study_archive_helpers import (
    THREE_ROUNDS,
    archived,
    catch_up,
    consortium,
    delete,
    finished,
    restart,
    views,
)


@pytest.fixture(autouse=True)
def _trim_at_once(monkeypatch):
    monkeypatch.setattr(store, "MIN_TRIM_BYTES", 1)
    monkeypatch.setattr(store, "TRIM_FRACTION", 0.0)


async def records(cluster, site, study):
    """Return the digest of the model that a site serves, and its verified evidence."""
    digest, content = await cluster[site].model(study)
    assert compute_digest(bytes(content[:])) == digest
    evidence, model = cluster.folder / "evidence.json", cluster.folder / "model.safetensors"
    evidence.write_bytes(await read_evidence(cluster, site, study))
    model.write_bytes(bytes(content[:]))
    return digest, check.check(evidence, cluster.configs[site].cluster.file, [model])


def archived_models(cluster, site):
    return [*(cluster.state_dirs[site] / "archive").glob("*/*.safetensors")]


@pytest.mark.release
@on_virtual_time
async def test_other_sites_keep_best_model_and_evidence_until_their_operator_removes_them(tmp_path):
    async with consortium(tmp_path) as cluster:
        before = await records(cluster, "node1", "toy")
        await delete(cluster)
        await start(cluster, "node0", toy_study("other"))
        await finished(cluster, "other")
        assert not archived(cluster, "node0")
        assert not archived_models(cluster, "node0")
        assert [entry.digest for entry in cluster["node1"].lineage(study="toy") if entry.here] == [before[0]]
        await cluster["node2"].remove_archived("toy")
        assert not archived_models(cluster, "node2")
        for site in ("node1", "node2", "node0"):
            await restart(cluster, site)
        assert await records(cluster, "node1", "toy") == before
        assert [site for site in sorted(cluster.up) if archived(cluster, site)] == ["node1", "node3"]
        for name in ("toy", "other"):
            with pytest.raises(OperatorError):
                await cluster["node2"].remove_archived(name)


@pytest.mark.release
@on_virtual_time
async def test_later_studies_with_the_same_name_and_settings_replace_no_records(tmp_path):
    async with consortium(tmp_path) as cluster:
        study, first = cluster["node1"].studies()[0].study, await records(cluster, "node1", "toy")
        await delete(cluster)
        await start(cluster, "node2", study)
        await finished(cluster, "toy")
        (older,) = archived(cluster, "node1")
        assert older.startswith("toy@")
        second = await records(cluster, "node1", "toy")
        assert await records(cluster, "node1", older) == first != second
        await delete(cluster)
        assert [*archived(cluster, "node1")] == [older, "toy"]
        assert [await records(cluster, "node1", name) for name in (older, "toy")] == [first, second]
        await cluster["node1"].remove_archived(older)
        await start(cluster, "node0", toy_study("other"))
        await finished(cluster, "other")
        assert await records(cluster, "node1", "toy") == second


@pytest.mark.release
@pytest.mark.parametrize("compact_after", [4, 4096], ids=["snapshot", "log"])
@on_virtual_time
async def test_node_that_crashes_at_any_write_while_it_learns_of_the_deletion_keeps_the_study(tmp_path, compact_after):
    async with consortium(tmp_path, compact_after=compact_after) as cluster:
        cluster.allow_file_loss()
        before = await records(cluster, "node3", "toy")
        await cluster.stop("node3")
        saved = cluster.copy("node3")
        await delete(cluster)
        await start(cluster, "node0", toy_study("other", last=8))
        await finished(cluster, "other")
        for writes in range(1, 200, 2):
            cluster.state_dirs["node3"] = cluster.copy("node3", saved)
            cluster.start("node3")
            cluster.processes["node3"].disk.crash_at = writes
            await cluster.until(lambda: "node3" in cluster.up or "node3" not in cluster.processes)
            await cluster.until(lambda: "node3" not in cluster.up or "other" in views(cluster, "node3"))
            if "node3" in cluster.up:
                break
            await catch_up(cluster, "node3")
            assert await records(cluster, "node3", "toy") == before
            assert len(archived_models(cluster, "node3")) == 1
            await cluster.stop("node3")
        else:
            pytest.fail("the node never caught up")
        assert writes > 5
        assert bool(cluster.find_logs("requesting a consensus snapshot", "node3")) == (compact_after == 4)


@pytest.mark.release
@on_virtual_time
async def test_node_that_lacks_the_best_model_keeps_those_that_it_has_and_says_so(tmp_path):
    async with consortium(tmp_path, Rounds(interval_s=1.0, grace_s=0.0)) as cluster:
        await cluster.wait_for_round(2)
        await cluster.stop("node3")
        await cluster.run_rounds(4)
        await delete(cluster)
        await catch_up(cluster, "node3")
        assert "lacks the best model" in archived(cluster, "node3")["toy"].text
        assert "lacks" not in archived(cluster, "node1")["toy"].text
        await records(cluster, "node3", "toy")


@pytest.mark.release
@on_virtual_time
async def test_best_model_outlasts_another_members_rollback(tmp_path):
    async with consortium(tmp_path, Rounds(interval_s=5.0)) as cluster:
        cluster.configure(cluster.configs, models=Models(keep=4, hourly=0, daily=0))
        for site in cluster.configs:
            await restart(cluster, site)
        await cluster.run_rounds(4)
        best, _ = await records(cluster, "node1", "toy")
        await submit_request(cluster, "node0", RollBack(views(cluster, "node1")["toy"].best.version - 1))
        await delete(cluster)
        rolled_back, deleted = archived(cluster, "node1")
        assert (await records(cluster, "node1", rolled_back))[0] == best
        assert (await records(cluster, "node1", deleted))[0] != best
        assert not archived(cluster, "node0")


@pytest.mark.release
@on_virtual_time
async def test_result_of_deleted_analysis_is_kept_without_hard_links(tmp_path, monkeypatch):
    def link(*_):
        raise OSError(errno.EXDEV, "another file system")

    async with consortium(tmp_path) as cluster:
        await start(cluster, "node0", analysis())
        await finished(cluster, "stats")
        before = await cluster["node1"].result("stats")
        monkeypatch.setattr(os, "link", link)
        await delete(cluster, "stats")
        await restart(cluster, "node1")
        assert await cluster["node1"].result("stats") == before
        (details,) = cluster["node1"].archived_studies()
        assert build_review(details, cluster["node1"].studies(), "node1")  # for study show
        assert cluster["node1"].lineage(1, "stats")
        assert "result" in json.loads(await read_evidence(cluster, "node1", "stats"))
        with pytest.raises(OperatorError):  # its versions hold totals
            await cluster["node1"].model("stats")


@pytest.mark.release
@on_virtual_time
async def test_deletion_from_before_the_upgrade_stays_final(tmp_path):
    async with consortium(tmp_path) as cluster:
        await delete(cluster)
        await start(cluster, "node0", toy_study("other"))  # the commit index is saved with the next entry
        await finished(cluster, "other")
        await cluster.stop("node1")
        shutil.rmtree(cluster.state_dirs["node1"] / "archive")  # as release 0.3 leaves it
        await catch_up(cluster, "node1")
        await restart(cluster, "node1")
        assert not archived(cluster, "node1")


@on_virtual_time
async def test_cluster_with_shared_ca_archives_nothing(tmp_path):
    async with running(tmp_path, nodes=3, rounds=THREE_ROUNDS) as cluster:
        await cluster.wait_for_round(1)
        await delete(cluster)
        for site in cluster.up:
            assert not archived(cluster, site)
            assert not (cluster.state_dirs[site] / "archive").exists()
