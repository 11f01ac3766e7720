"""Audit evidence: the offline checker detects tampering without access to the cluster."""

import ast
import hashlib
import json
import re
import subprocess
import sys
import tarfile
from base64 import b64decode, b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from appliance.cluster.raft.fault_detection import Equivocation
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import LogPoint, QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.evidence import check
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.operator_requests import RemoveMember, SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from tests.archives import DATA_FILTER
from tests.compatibility.releases.stored import HERE
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.evidence_helpers import ROOT, Payload, verify
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import (
    read_evidence,
    require_approval,
    set_approval,
    start,
    submit_request,
    toy_study,
)

pack, unpack = msgspec.msgpack.encode, msgspec.msgpack.decode


def forge(evidence: dict[str, Any], change: Callable[[Payload], Payload | None]) -> dict[str, Any]:
    """Return the evidence with entries changed or dropped by ``change``, and all unkeyed hashes recomputed."""
    steps: list[dict[str, Any]] = []
    chain, moved = b"", 0
    for step in json.loads(json.dumps(evidence["steps"])):
        kept = []
        for each in step["entries"]:
            if "entry" in each:
                index, term, kind, data, _ = unpack(b64decode(each["entry"]))
                payload = change(unpack(data))
                if payload is None:
                    moved += 1
                    continue
                each["entry"] = b64encode(pack((index - moved, term, kind, pack(payload), None))).decode()
            kept.append(each)
        if not kept:
            continue
        before = step["before"]
        before["index"] -= moved
        if chain and steps[-1]["end"] == before["index"]:
            before["chain"] = chain.hex()
        chain = bytes.fromhex(before["chain"])
        for each in kept:
            content = b64decode(each.get("entry", ""))
            digest = hashlib.sha256(content).digest() if content else bytes.fromhex(each["hash"])
            chain = hashlib.sha256(chain + digest).digest()
        kind, members, (term, _, _), *rest = unpack(b64decode(step["claim"]))
        end = before["index"] + len(kept)
        step["claim"] = b64encode(pack((kind, members, (term, end, chain), *rest))).decode()
        steps.append({**step, "entries": kept, "end": end})
    return {**evidence, "steps": steps}


def inflate_accuracy(payload: Payload) -> Payload:
    """Inflate the accuracy of version 1, which the entry of version 2 records."""
    if payload.get("version") == 2:
        payload["judged"]["accuracy"] = 0.99
    return payload


def lower_epsilon(payload: Payload) -> Payload:
    return {**payload, "epsilon": 0.1} if "version" in payload else payload


def drop_version(payload: Payload) -> Payload | None:
    return None if payload.get("version") == 3 else payload


def drop_and_renumber(payload: Payload) -> Payload | None:
    if payload.get("version", 0) < 3:
        return payload
    return None if payload["version"] == 3 else {**payload, "version": payload["version"] - 1}


def swap_signer(payload: Payload) -> Payload:
    """Attribute the signed requests of node0 to node1."""
    return {**payload, "content": payload["content"].replace(b"node0", b"node1")} if "content" in payload else payload


def flip_approval(payload: Payload) -> Payload:
    yes, no = b"approves\xc3", b"approves\xc2"
    return {**payload, "content": payload["content"].replace(yes, no)} if "content" in payload else payload


def make_equivocation(cluster: Cluster, *equivocators: str) -> Equivocation:
    claims = [Vote("held", b"", LogPoint(1, 9, history)) for history in (b"one", b"another")]
    first, second = (
        QuorumCertificate(
            claim, {name: cluster[name]._services.signer.sign(encode_vote(claim)) for name in equivocators}
        )
        for claim in claims
    )
    return Equivocation(first, second, {*equivocators})


@on_virtual_time
async def test_checker_detects_tampered_evidence(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        cluster.kill("node1")
        await cluster.run_rounds(1)
        cluster.start("node1")
        await cluster.run_rounds(1)
        await submit_request(cluster, "node3", RemoveMember("node3"))
        await cluster.until(lambda: "node3" not in cluster["node1"].members().voters)
        await cluster.stop("node3")
        cluster["node1"]._dispatcher.on_equivocation(make_equivocation(cluster, "node0", "node2"))
        await cluster.run_rounds(2)
        content = await read_evidence(cluster, "node1", "toy")
        models = cluster["node1"].lineage(study="toy")
        newest = tmp_path / "model.safetensors"
        newest.write_bytes((await cluster["node1"].find_model("3", "toy"))[1][:])

    file, authority = tmp_path / "evidence.json", tmp_path / "c/node0/tls/ca.pem"
    file.write_bytes(content)
    lines = [line for line in check.check(file, authority, [newest]) if not line.startswith("participation:")]
    study, first, asked, *_, approved, versions, _privacy, equivocators, model, unanchored = lines
    assert re.fullmatch(r"entry \d+: node3 asked to remove node3", asked)
    assert study.startswith("study toy of the cluster p2pfl: sha256:")
    assert re.search(r": node0, node1, node2, node3; .*node3 leaves", first)
    assert unanchored.startswith("UNANCHORED")
    assert approved == "approved by: node0, node1, node2, node3"
    last = int(versions.removeprefix("versions 0 to ").split(",")[0])
    assert last >= models[-1].version - 1, "only the latest version may be missing from the file"
    assert equivocators.startswith("EQUIVOCATION")
    assert equivocators.endswith(": node0, node2")
    assert model.endswith("model.safetensors is version 3")

    assert f"verified: {model}" in check.check(file, authority, [newest], root=ROOT)
    assert_accepted_by_0_2(tmp_path)

    evidence = json.loads(content)
    forgeries = {
        "version 4 does not follow version 2": {
            **evidence,
            "steps": [each for each in evidence["steps"] if each not in find_steps(evidence, 3)],
        },
        "was modified": {
            **evidence,
            "steps": [{**each, "before": {"index": 1, "chain": ""}} for each in evidence["steps"]],
        },
        "belongs to another study": {**evidence, "study": evidence["study"].replace('"epochs":1', '"epochs":2')},
        "the approval of node.* is missing": {
            **evidence,
            "steps": find_steps(evidence, None)[:1] + find_steps(evidence, *range(9)),
        },
    }
    signed = {version: unpack(unpack(b64decode(entry))[3]) for version, entry in model_entries(evidence).items()}
    without = {**evidence, "steps": [each for each in evidence["steps"] if each not in find_steps(evidence, 3)]}
    newest_one = {**signed[last], "version": last + 1, "base": signed[last]["digest"]}
    forgeries |= {
        "version 4 does not follow version 2(?#as unsigned)": with_unsigned_version(without, signed[3]),
        f"version {last + 1} is not signed": with_unsigned_version(evidence, newest_one),
    }
    for change in (inflate_accuracy, lower_epsilon, drop_version, drop_and_renumber, swap_signer, flip_approval):
        forgeries |= {
            f"(signatures are valid|signature of .* is not valid)(?#{change.__name__})": forge(evidence, change)
        }
    assert forge(evidence, lambda payload: payload)["steps"][0]["claim"] == evidence["steps"][0]["claim"]
    beginning = {**evidence, "steps": [each for each in evidence["steps"] if each not in find_steps(evidence, 0, 1)]}
    forgeries["the versions before 2 are missing"] = beginning
    for reason, forgery in forgeries.items():
        file.write_text(json.dumps(forgery))
        with pytest.raises(check.VerificationError, match=reason):
            list(check.check(file, authority, []))
    file.write_text(json.dumps(beginning))
    with pytest.raises(check.VerificationError, match="missing"):
        check.check(file, authority, [], retained=3)  # only 0.2 pruned old versions
    file.write_bytes(content)
    with pytest.raises(check.VerificationError, match="not a version"):
        list(check.check(file, authority, [file]))


def assert_accepted_by_0_2(directory: Path) -> None:
    with tarfile.open(HERE / "b8d34436.tar.xz") as archive:
        archive.extract("clean/exported/check.py", directory, **DATA_FILTER)
    command = [sys.executable, "clean/exported/check.py", "evidence.json", "c/node0/tls/ca.pem"]
    assert b"UNSIGNED" not in subprocess.run(command, cwd=directory, capture_output=True, check=True).stdout


def text(content: bytes) -> str:
    return b64encode(content).decode()


@pytest.mark.release
@on_virtual_time
async def test_evidence_forged_with_one_members_key_is_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=Rounds(last=2, interval_s=0.0)) as cluster:
        await cluster.wait_for_round(3)
        await cluster.run(1)
        genuine = json.loads(await read_evidence(cluster, "node1", "toy"))
        sign = cluster["node3"]._services.signer.sign
    alone = Membership({"node3": "x 1 2"}, {}, True)

    def step(index: int, kind: str, data: bytes) -> Payload:
        entry = pack((index, 1, kind, data, None))
        chain = hashlib.sha256(bytes(32) + hashlib.sha256(entry).digest()).digest()
        claim = encode_vote(Vote("sure", alone.key, LogPoint(1, index, chain)))
        shown = {"before": {"index": index - 1, "chain": bytes(32).hex()}, "entries": [{"entry": text(entry)}]}
        return {"history": 0, **shown, "claim": text(claim), "signatures": {"node3": text(sign(claim))}}

    entries = [unpack(b64decode(each["entry"])) for s in genuine["steps"] for each in s["entries"] if "entry" in each]
    history: Payload = {"first": text(encode_membership(alone)), "changes": []}
    forgery = {**genuine, "histories": [history], "steps": [step(each[0], "data", each[3]) for each in entries]}
    assert verify(tmp_path, genuine)
    assert any(each.startswith("founding") and each.endswith(": node3") for each in verify(tmp_path, forgery, None))
    with pytest.raises(check.VerificationError, match="starts with node3,"):
        verify(tmp_path, forgery)
    # A change "at index 0" must not put the true founders into the output.
    history["changes"] = [step(0, "members", b64decode(genuine["histories"][0]["first"]))]
    for root in (ROOT, None):
        with pytest.raises(check.VerificationError):
            verify(tmp_path, forgery, root)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("plain", "belongs to another study$"),
        ("toy", r"another study .*this name"),
    ],
)
@on_virtual_time
async def test_evidence_with_versions_of_another_study_is_rejected(tmp_path: Path, name: str, reason: str) -> None:
    """The forgery needs no key: it combines the study and approvals of one file with the versions of another."""
    private = Privacy("sealed", trusted_sites=True, epsilon=1.0)
    rounds = Rounds(last=2, interval_s=0.0)
    async with running(tmp_path, nodes=4, privacy=private, rounds=rounds) as cluster:
        await cluster.wait_for_round(3)
        await cluster.run(1)
        first = json.loads(await read_evidence(cluster, "node1", "toy"))
        await submit_request(cluster, "node0", SetStudyState("toy", "delete"))
        await start(cluster, "node0", toy_study(name, last=2))
        await cluster.wait_for_round(7)
        await cluster.run(1)
        second = json.loads(await read_evidence(cluster, "node1", name))
    assert verify(tmp_path, first)
    assert verify(tmp_path, second)

    def only(evidence: Payload, kind: str) -> list[Payload]:
        def shown(each: Payload) -> Payload:
            content = b64decode(each.get("entry", ""))
            hide = content and unpack(unpack(content)[3])["type"] != kind
            return {"hash": hashlib.sha256(content).hexdigest()} if hide else each

        return [{**step, "entries": list(map(shown, step["entries"]))} for step in evidence["steps"]]

    with pytest.raises(check.VerificationError, match=reason):
        verify(tmp_path, {**first, "steps": only(first, "Demanded") + only(second, "GlobalModel")})


@pytest.mark.release
@on_virtual_time
async def test_approvals_of_deleted_study_with_same_settings_are_not_exported(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=Rounds(last=1, interval_s=0.0), start=False) as cluster:
        require_approval(cluster, "node3")
        cluster.start(*cluster.configs)
        await cluster.wait_for_round(1)
        study = toy_study("again")
        await start(cluster, "node3", study)
        await submit_request(cluster, "node3", SetStudyState("again", "delete"))
        await start(cluster, "node0", study)
        await cluster.run(1)
        await set_approval(cluster, "node1", "again", approves=False)
        await cluster.run(5)
        evidence = json.loads(await read_evidence(cluster, "node1", "again"))
    shown = [b64decode(each["entry"]) for step in evidence["steps"] for each in step["entries"] if "entry" in each]
    assert sum(b"StartStudy" in each for each in shown) == 1
    assert verify(tmp_path, evidence)[2:4] == ["verified: approved by: node0, node2", "verified: refused by: node1"]
    assert_accepted_by_0_2(tmp_path)


def test_evidence_without_signatures_is_rejected(tmp_path: Path) -> None:
    create_cluster(tmp_path / "c", ClusterPlan(nodes=4))
    nothing: Payload = {key: [] for key in ("certificates", "histories", "steps", "contradictions")}
    evidence = {"format": "p2pfl-node evidence 1", "cluster": "p2pfl", "study": '{"name": "toy"}', **nothing}
    version = {"version": 0, "digest": "sha256:" + "0" * 64, "base": None, "committed_at": 0}
    for reason, versions in (("UNSIGNED", [version]), ("start of the study is missing", [])):
        evidence["unsigned"] = {"sites": {}, "versions": versions}
        assert verify(tmp_path, evidence, None)[-1].startswith("UNANCHORED")
        with pytest.raises(check.VerificationError, match=reason):
            verify(tmp_path, evidence)


def model_entries(evidence: dict[str, Any]) -> dict[int, str]:
    """Return the model entries, by version."""
    shown = [each["entry"] for step in evidence["steps"] for each in step["entries"] if "entry" in each]
    return {payload["version"]: each for each in shown if "version" in (payload := unpack(unpack(b64decode(each))[3]))}


def with_unsigned_version(evidence: dict[str, Any], version: Payload) -> dict[str, Any]:
    """Return the evidence with an unsigned version."""
    fields = {name: value for name, value in version.items() if not isinstance(value, bytes)}
    return {**evidence, "unsigned": {"sites": {}, "versions": [fields]}}


def find_steps(evidence: dict[str, Any], *versions: int | None) -> list[dict[str, Any]]:
    """Return the steps that contain these versions. None selects the steps with operator requests."""
    steps = []
    for step in evidence["steps"]:
        payload = [unpack(unpack(b64decode(each["entry"]))[3]) for each in step["entries"] if "entry" in each]
        if any(each.get("version") in versions for each in payload):
            steps.append(step)
    return steps


def test_checker_script_depends_only_on_cryptography() -> None:
    text = Path(check.__file__).read_text()
    trees = ast.walk(ast.parse(text))
    names = {name for tree in trees if isinstance(tree, ast.Import) for name in (each.name for each in tree.names)}
    names |= {str(tree.module) for tree in ast.walk(ast.parse(text)) if isinstance(tree, ast.ImportFrom)}
    assert {name.split(".")[0] for name in names} <= {*sys.stdlib_module_names, "cryptography"}
