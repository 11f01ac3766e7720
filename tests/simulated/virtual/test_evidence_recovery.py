"""No quorum signs a recovery, so evidence needs the cluster file of each one that it spans."""

import itertools
import json
import shutil
from base64 import b64decode, b64encode
from hashlib import sha256

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256

from appliance.cluster.pki.consensus_keys import read_consensus_keys, vote_label
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.request_signing import sign_request
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import Entry, LogPoint, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.common.ids import compute_digest
from appliance.config.cluster_file import read_cluster_file
from appliance.config.config import consensus_key_path, member_identity
from appliance.evidence import check
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import SetApproval, SiteRequest, StartStudy
from appliance.protocol.settings import Member, Privacy, Rounds
from appliance.protocol.study import InitialModel, Study
from tests.anchors import create_member
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS, running
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.evidence_history_helpers import export, report, run_command, save
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence, submit_request
from tests.simulated.virtual.recovery_helpers import recover
from tests.simulated.virtual.trust_anchors_helpers import FOUNDERS, found, membership

TERM = 1_000_001
OPTIONS = {"nodes": 4, "rounds": Rounds(last=100, interval_s=3.0), "consensus": SLOW_HEARTBEATS}


def text(content):
    return b64encode(content).decode()


def forge(evidence, folder, model):
    """Put an invented study, signed with new keys, before the genuine history of the recovered cluster."""
    cluster, history = evidence["cluster"], evidence["histories"][1]
    records = {name: create_member(folder / name, name, Member(f"{name}.example"))[0].record for name in FOUNDERS}
    first = Membership({"node0": records.pop("node0")}, records, True)
    key = read_consensus_keys(consensus_key_path(folder / "node0")).popitem()[1]

    def segment(index, kind, data):
        entry = msgspec.msgpack.encode(Entry(index, TERM, kind, data))
        point = LogPoint(TERM, index, sha256(bytes(32) + sha256(entry).digest()).digest())
        vote = encode_vote(Vote("sure", first.key, point))
        return {
            "before": {"index": index - 1, "chain": "00" * 32},
            "entries": [{"entry": text(entry)}],
            "claim": text(vote),
            "signatures": {"node0": text(key.sign(vote_label(cluster) + vote, ECDSA(SHA256())))},
            "history": 1,
        }

    study, initial = (
        Study("invented", rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=1.0)),
        compute_digest(b"0"),
    )
    payloads = []
    for number, name in enumerate(FOUNDERS):
        change = SetApproval(study.name, study.digest, True) if number else StartStudy(study, InitialModel(initial))
        identity = NodeIdentity.load(member_identity(folder / name), name, is_anchored=True)
        payloads.append(sign_request(SiteRequest(bytes([number]) * 16, name, 1, change), identity, cluster))
    payloads.append(GlobalModel(study.name, 0, 0, TERM, "node0", initial, None, 4, 0, 0, 1.8e9))
    payloads.append(GlobalModel(study.name, 1, 1, TERM, "node0", model, initial, 4, 4, 99, 1.8e9, epsilon=1.0))
    genuine = [step for step in evidence["steps"] if step["history"] == 1]
    for step in genuine:
        step["entries"] = [
            {"hash": e.get("hash") or sha256(b64decode(e["entry"])).hexdigest()} for e in step["entries"]
        ]
    evidence["steps"] = [segment(n, "data", msgspec.msgpack.encode(p)) for n, p in enumerate(payloads, 1)] + genuine
    history["changes"].insert(0, segment(7, "members", b64decode(history["first"])))
    history["first"] = text(encode_membership(first))
    evidence["study"] = msgspec.json.encode(study, order="sorted").decode()
    return evidence


async def recover_alone(cluster, consortium, running_nodes, label):
    """Recover from node0, commit one entry of the study, and return the new cluster file."""
    for name in running_nodes:
        cluster.kill(name)
    cluster.allow_file_loss()
    recover(cluster, "node0")
    cluster.start("node0")
    await cluster.wait_for_leader()
    digest = compute_digest(json.loads(await read_evidence(cluster, "node0", "toy"))["study"].encode())
    await submit_request(cluster, "node0", SetApproval("toy", digest, True))
    return save(cluster, consortium.export("node0"), label)


async def readmit(cluster, consortium):
    for name in FOUNDERS[1:]:
        shutil.rmtree(cluster.state_dirs[name] / "consensus")
        consortium.join(name, consortium.export("node0"))
        cluster.start(name)
        await consortium.admit(name, by=sorted(membership(cluster).voters)[:2])
        await cluster.until(lambda name=name: name in membership(cluster).voters)
    await cluster.run_rounds(3)


@pytest.mark.release
@on_virtual_time
async def test_invented_study_before_replayed_votes_is_rejected(tmp_path):
    async with running(tmp_path, start=False, **OPTIONS) as cluster:
        consortium = await found(cluster)
        founding = save(cluster, consortium.export("node0"), "founding")
        await cluster.run(1)
        after = await recover_alone(cluster, consortium, FOUNDERS, "after")
        await readmit(cluster, consortium)
        file = await export(cluster, "node0")
    assert "RECOVERY by node0" in report(file, founding, trust=[after])

    file.write_text(json.dumps(forge(json.loads(file.read_text()), tmp_path / "forger", compute_digest(b"any"))))
    assert "UNANCHORED" in report(file, None), "the forgery is consistent in itself"
    for trust in ([founding], [after], [founding, after]):
        with pytest.raises(check.UnanchoredError):
            report(file, None, trust=trust)


@pytest.mark.release
@pytest.mark.parametrize("readmits_between", [False, True])
@on_virtual_time
async def test_two_recoveries_by_one_member_each_need_their_file(tmp_path, readmits_between):
    async with running(tmp_path, start=False, **OPTIONS) as cluster:
        consortium = await found(cluster)
        roots = [save(cluster, consortium.export("node0"), "founding")]
        await cluster.run(1)
        roots.append(await recover_alone(cluster, consortium, FOUNDERS, "first"))
        if readmits_between:
            await readmit(cluster, consortium)
            await cluster.run(1)
        await recover_alone(cluster, consortium, FOUNDERS if readmits_between else ["node0"], "second")
        await readmit(cluster, consortium)
        roots.append(save(cluster, consortium.export("node0"), "second"))
        file = await export(cluster, "node0")

    (full,) = {report(file, None, trust=order) for order in itertools.permutations(roots)}
    assert full.count("RECOVERY") == 2
    for missing in roots:
        with pytest.raises(check.UnanchoredError, match=read_cluster_file(missing).fingerprint):
            report(file, None, trust=[each for each in roots if each != missing])

    shutil.copy(roots[2], tmp_path / "c/node0/cluster.json")
    shutil.copy(roots[1], tmp_path / "c/node0/cluster.json.former-2")
    partial = run_command(file, "node0")
    assert (partial.exit_code, "UNANCHORED" in partial.output) == (0, True)
    shutil.copy(roots[0], tmp_path / "c/node0/cluster.json.former")
    assert full in run_command(file, "node0").output


@on_virtual_time
async def test_study_verifies_across_a_migration_and_a_recovery(tmp_path):
    async with running(tmp_path, **OPTIONS) as cluster:
        await cluster.wait_for_round(1)
        consortium = Consortium(cluster)
        roots = [tmp_path / "c/ca/ca.pem", save(cluster, consortium.found(migrates=True), "migration")]
        for name in FOUNDERS:
            await cluster.stop(name)
            cluster.start(name)
            await cluster.run_rounds(1)
        await cluster.until(lambda: membership(cluster).is_anchored)
        await cluster.run_rounds(2)
        await cluster.run(1)
        after = await recover_alone(cluster, consortium, FOUNDERS, "after")
        file = await export(cluster, "node0")

    root = check.RootOfTrust([FOUNDERS])
    for order in itertools.permutations([*roots, after]):
        assert "verified: versions 0 to" in report(file, None, trust=order, root=root)
    with pytest.raises(check.UnanchoredError, match=read_cluster_file(after).fingerprint):
        report(file, None, trust=roots, root=root)
