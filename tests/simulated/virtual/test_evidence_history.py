"""Evidence stays verifiable through renewals, new CAs, changes of members, a migration and gaps."""

import json
import re
import shutil
from pathlib import Path

import pytest

from appliance.cluster.pki import consensus_signer
from appliance.cluster.pki.authority import Authority
from appliance.cluster.pki.trust_store import revoke
from appliance.common.ids import NodeName
from appliance.evidence import check, store
from appliance.protocol.operator_requests import RemoveMember, SetStudyState
from tests.anchors import found as found_with
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.credentials_helpers import renew, run_pki
from tests.simulated.virtual.evidence_history_helpers import export, report, run_command, save
from tests.simulated.virtual.long_study_helpers import allow_gaps
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study
from tests.simulated.virtual.trust_anchors_helpers import (
    FOUNDERS,
    found,
    install_certificate,
    membership,
    rotate_consensus_key,
)
from tests.unit.federation.studies.thinning_helpers import reduce_limits


def edited(evidence: Path, edit) -> Path:
    content = json.loads(evidence.read_text())
    edit(content)
    evidence.with_suffix(".edited").write_text(json.dumps(content))
    return evidence.with_suffix(".edited")


async def start_next_study(cluster: Cluster, name: NodeName = "node0") -> None:
    await submit_request(cluster, name, SetStudyState("toy", "stop"))
    await start(cluster, name, toy_study("later", last=100))
    await cluster.run_rounds(3)


@on_virtual_time
async def test_founding_cluster_file_verifies_evidence_after_members_and_keys_changed(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=5, start=False) as cluster:
        consortium = await found(cluster)
        founding = found_with(consortium.name, [consortium.members[name] for name in FOUNDERS])
        root, early = save(cluster, founding, "founding"), await export(cluster, "node1")
        serial = cluster["node2"]._services.credentials.identity.serial
        install_certificate(cluster, "node2", consortium.authorities["node2"])
        await rotate_consensus_key(cluster, "node1")
        await cluster.stop("node3")
        record = consortium.create_member("node3").record
        await cluster.wait_for_leader()
        await consortium.admit("node3", by=FOUNDERS[:3], replaces=True)
        await cluster.until(lambda: membership(cluster).entries["node3"] == record)
        cluster.start("node3")
        consortium.join("node4", consortium.export("node0"))
        cluster.start("node4")
        await consortium.admit("node4", by=FOUNDERS[:3])
        await cluster.until(lambda: cluster.lineage[-1].updates == 5)
        await start_next_study(cluster)
        await submit_request(cluster, "node0", RemoveMember("node2"))
        await cluster.run(1)
        whole, later = await export(cluster, "node1"), await export(cluster, "node4", "later")
        latest = save(cluster, consortium.export("node0"), "latest")

    text = report(whole, root)
    assert f"fingerprint {founding.fingerprint}" in text
    assert re.search(r"node1 updates its record .*node3 gets a new trust anchor .*node4 joins", text)
    admission = f"asked to add node4 ({consortium.members['node4'].fingerprint})"
    assert re.findall(rf"verified: entry \d+: (\w+) {re.escape(admission)}", text) == list(FOUNDERS[:3])
    assert "unsigned: pending: remove node2, asked by node0" in text
    assert "verified: approved by: node0, node1, node2, node3, node4" in text
    assert report(whole, latest) == text
    assert "node4 joins" in report(early, latest)
    assert "verified: versions 0 to" in report(later, root)
    assert text in run_command(whole, "node1").output

    for issuer, is_revoked in (("node2", True), ("node0", False)):
        (tmp_path / "crl").write_bytes(revoke(consortium.authorities[issuer], [serial]).pem)
        with_crl = report(whole, root, root=check.RootOfTrust(revoked=[tmp_path / "crl"]))
        assert ("assumed: node2 really made the requests" in with_crl) == is_revoked
    (tmp_path / "crl").write_bytes(revoke(Authority.create("node2", is_anchor=True), [serial]).pem)
    with pytest.raises(check.VerificationError, match="not signed"):
        report(whole, root, root=check.RootOfTrust(revoked=[tmp_path / "crl"]))

    other = found_with(consortium.name, [consortium.members[name] for name in FOUNDERS])  # node3 has a new anchor
    with pytest.raises(check.UnanchoredError, match=founding.fingerprint):
        report(whole, save(cluster, other, "other"))
    with pytest.raises(check.UnanchoredError):
        report(whole, tmp_path / "c/ca/ca.pem", root=check.RootOfTrust([FOUNDERS]))
    with pytest.raises(check.VerificationError, match="not in effect"):
        report(edited(whole, lambda content: content["histories"][0]["changes"].clear()), root)
    with pytest.raises(check.VerificationError, match="signatures are valid"):
        report(edited(whole, lambda content: content["histories"][0]["requests"][-1]["signatures"].popitem()), root)


@pytest.mark.release
@on_virtual_time
async def test_study_that_spans_a_migration_needs_both_roots(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        before = await export(cluster, "node1")
        root = save(cluster, Consortium(cluster).found(migrates=True), "founding")
        for name in FOUNDERS:
            await cluster.stop(name)
            cluster.start(name)
            await cluster.run_rounds(1)
        await cluster.until(lambda: membership(cluster).is_anchored)
        await cluster.run_rounds(2)
        await start_next_study(cluster)
        spanning, later = await export(cluster, "node1"), await export(cluster, "node1", "later")

    old_root = {"trust": [tmp_path / "c/ca/ca.pem"], "root": check.RootOfTrust([FOUNDERS])}
    with pytest.raises(check.UnanchoredError, match="old root of trust"):
        report(spanning, root)
    assert re.search(r"(?s)own trust anchors at entry .*assumed: no holder of", report(spanning, root, **old_root))
    assert "shared CA's key" not in report(later, root)
    with pytest.raises(check.UnanchoredError, match="founders of the cluster file"):
        report(before, root, **old_root)  # the holder of the shared CA could have written all of this one
    plain, full = run_command(spanning, "node1"), run_command(spanning, "node1", "--founders", ",".join(FOUNDERS))
    assert (plain.exit_code, full.exit_code) == (0, 0)
    assert re.search(r"(?s)old root of trust.*UNANCHORED", plain.output)
    assert "verified: versions 0 to" in full.output


@pytest.mark.release
@on_virtual_time
async def test_evidence_outlasts_renewals_and_the_ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consensus_signer, "_MAX_CERTIFICATES_PER_NODE", 2)
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        directory = cluster.folder / "c"
        run_pki("create", "p2pfl", directory / "new", "--after", directory / "ca" / "ca.pem")
        for bundle in ("both.pem", "ca.pem"):
            for config in cluster.configs.values():
                shutil.copy(directory / "new" / bundle, config.identity.ca)
            await cluster.run(7)
            for name in cluster.configs:
                (directory / name / "tls/new.pem").unlink(missing_ok=True)
                renew(cluster, name, "new")
            await cluster.run(7)
            await cluster.run_rounds(1)
        await cluster.stop("node1")
        cluster.start("node1")
        await cluster.run_rounds(1)
        evidence = await export(cluster, "node1")
    assert run_command(evidence, "node1").exit_code == 0
    assert "verified: versions 0 to" in run_command(evidence, "node1", "--founders", "node0,node1,node2").output
    with pytest.raises(check.VerificationError, match="replaced"):
        report(evidence, directory / "new/ca.pem")
    assert report(evidence, directory / "new/both.pem", root=check.RootOfTrust([cluster.configs]))


@pytest.mark.release
@on_virtual_time
async def test_gap_after_a_snapshot_is_named_and_another_member_fills_it(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, start=False, compact_after=4) as cluster:
        root = save(cluster, (await found(cluster)).export("node0"), "founding")
        for name in ("node2", "node3"):
            await cluster.stop(name)
            await cluster.run_rounds(8)
            cluster.start(name)
            await cluster.until(lambda: cluster.lineage[-1].updates == 4)
        files = [await export(cluster, name) for name in ("node2", "node3")]
    for file in files:
        with pytest.raises(check.VerificationError, match=r"versions \d+ to \d+ are missing.*--merge"):
            report(file, root, retained=3)
    assert "verified: versions 0 to" in report(files[0], root, merge=files[1:])


@pytest.mark.release
@on_virtual_time
async def test_evidence_outlasts_the_lineage_but_not_its_study(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MIN_TRIM_BYTES", 1000)
    reduce_limits(monkeypatch, 4, 4)
    allow_gaps(monkeypatch)
    async with running(tmp_path, nodes=3, start=False) as cluster:
        root = save(cluster, Consortium(cluster).found(), "founding")
        cluster.start()
        await cluster.wait_for_round(16)
        assert len(cluster["node1"]._core.lineage.entries) < 16
        assert "verified: versions 0 to" in report(await export(cluster, "node1"), root)
        file = cluster.state_dirs["node1"] / "evidence"
        size = file.stat().st_size
        await submit_request(cluster, "node1", SetStudyState("toy", "delete"))  # the other sites archive it
        await start(cluster, "node0", toy_study("toy", last=2))
        await cluster.run_rounds(2)
        assert "verified: versions 0 to" in report(await export(cluster, "node1"), root)
        assert file.stat().st_size < size / 2
