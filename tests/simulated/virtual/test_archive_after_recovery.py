"""A site that joins a recovered cluster keeps the best models and the evidence that this cluster lacks."""

import shutil

import pytest
from msgspec.structs import replace

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.evidence import check
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS, running
from tests.simulated.virtual.evidence_history_helpers import save
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence, set_approval, start, submit_request, toy_study
from tests.simulated.virtual.recovery_helpers import recover
from tests.simulated.virtual.study_archive_helpers import archived, delete, finished, restart
from tests.simulated.virtual.trust_anchors_helpers import found, membership

OPTIONS = {"nodes": 4, "start": False, "consensus": SLOW_HEARTBEATS, "rounds": Rounds(last=2, interval_s=0.0)}


async def recover_and_rejoin(cluster, consortium, *, is_damaged=False):
    """Recover the cluster at node0, and let node1 join it."""
    for name in [*cluster.up]:
        cluster.kill(name)
    cluster.allow_file_loss()
    cluster.start(recover(cluster, "node0"))
    await cluster.wait_for_leader()

    state = cluster.state_dirs["node1"]
    shutil.move(state / "consensus", state / "consensus.former")
    if is_damaged:
        (state / "consensus.former/vote").write_bytes(b"damaged")
    consortium.join("node1", consortium.export("node0"))
    cluster.start("node1")
    await consortium.admit("node1", by=["node0"])
    await cluster.until(lambda: "node1" in membership(cluster).voters)


async def verify_archive(cluster, study, digest, root):
    served, content = await cluster["node1"].model(study)
    assert served == digest
    model = cluster.folder / "model.safetensors"
    model.write_bytes(bytes(content[:]))
    evidence = cluster.folder / "evidence.json"
    evidence.write_bytes(await read_evidence(cluster, "node1", study))
    check.check(evidence, root, [model])


@pytest.mark.parametrize("is_damaged", [False, True])
@on_virtual_time
async def test_survivor_keeps_a_study_that_was_deleted_while_it_was_down(tmp_path, is_damaged):
    async with running(tmp_path, **OPTIONS) as cluster:
        consortium = await found(cluster)
        root = save(cluster, consortium.export("node0"), "founding")
        await start(cluster, "node0", toy_study("kept", 1))
        await finished(cluster, "toy")
        await finished(cluster, "kept")
        best, _ = await cluster["node1"].model("toy")
        await cluster.stop("node1")
        await delete(cluster)

        await recover_and_rejoin(cluster, consortium, is_damaged=is_damaged)
        await delete(cluster, "kept", by="node1")
        await restart(cluster, "node1")
        if is_damaged:
            assert any(cluster.state_dirs["node1"].glob(f"consensus.former/models/{best[7:]}*"))
        else:
            assert list(archived(cluster, "node1")) == ["toy"]
            await verify_archive(cluster, "toy", best, root)


@on_virtual_time
async def test_deletion_that_only_the_recovery_commits_is_archived(tmp_path):
    async with running(tmp_path, **OPTIONS) as cluster:
        consortium = await found(cluster)
        await finished(cluster, "toy")
        best, _ = await cluster["node1"].model("toy")
        await cluster.run(1)
        commit = cluster["node0"]._services.consensus.status().commit_index
        earlier = {site: cluster.copy(site) for site in ("node0", "node1")}
        await delete(cluster, by="node2")

        # Leave both disks as a power loss would: the deletion is prepared, but not applied.
        for site, copy in earlier.items():
            cluster.kill(site)
            state = cluster.state_dirs[site]
            for name in ("archive", "models"):
                shutil.rmtree(state / name)
                shutil.copytree(copy / name, state / name)
            with ConsensusLog(state / "consensus") as log:
                entries = log.recovered.entries
                hard_state = replace(log.hard_state, commit=commit)
            shutil.rmtree(state / "consensus")
            with ConsensusLog(state / "consensus") as log:
                log.save(hard_state, None, None, entries)

        await recover_and_rejoin(cluster, consortium)
        for site in earlier:
            assert (await cluster[site].model("toy"))[0] == best


@pytest.mark.release
@on_virtual_time
async def test_survivor_keeps_what_was_trained_after_the_recovered_log_ends(tmp_path, monkeypatch):
    async with running(tmp_path, **OPTIONS) as cluster:
        consortium = await found(cluster)
        root = save(cluster, consortium.export("node0"), "founding")
        await start(cluster, "node0", toy_study("begun", 2))
        await submit_request(cluster, "node0", SetStudyState("begun", "pause"))
        await finished(cluster, "toy")
        await set_approval(cluster, "node1", "begun", approves=True)
        await cluster.stop("node0")
        await submit_request(cluster, "node1", SetStudyState("begun", "resume"))
        await start(cluster, "node1", toy_study("later", 1))
        best = {}
        for study in ("begun", "later"):
            await finished(cluster, study)
            best[study], _ = await cluster["node1"].model(study)

        # A recovery from an outdated log uses its indexes again, for other entries.
        monkeypatch.setattr(cluster.invariants, "_check_applied", lambda *_: None)
        await recover_and_rejoin(cluster, consortium)
        names = {name.partition("@")[0]: name for name in archived(cluster, "node1")}
        assert names.keys() == best.keys()
        for study, digest in best.items():
            await verify_archive(cluster, names[study], digest, root)
