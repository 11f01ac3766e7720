"""Feeds a long study to the evidence store, and measures each stage in a process of its own.

Usage: python -m tests.unit.evidence.year DIRECTORY VERSIONS [SIGN_EVERY]

Only every SIGN_EVERY-th version has real signatures. The others have a placeholder of the same size, which the stage
``check`` accepts without verification.
"""

import asyncio
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256

from appliance.cluster.pki.consensus_keys import read_consensus_keys, vote_label
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.request_signing import sign_request
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.messages import Entry, QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import CertifiedEntries
from appliance.common.ids import compute_digest
from appliance.config.cluster_file import encode_file
from appliance.config.config import consensus_key_path, member_identity
from appliance.evidence import check as checker
from appliance.evidence.export import ExportRequest, export_evidence
from appliance.evidence.store import EvidenceStore
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.operator_requests import SetApproval, SiteRequest, StartStudy
from appliance.protocol.settings import Member, Privacy
from appliance.protocol.study import InitialModel, Study
from appliance.sdk.client import NodeApi
from appliance.system.files import write_atomically
from tests.anchors import create_member, found
from tests.unit.node.api.fake import FakeNode, served

YEAR = 365 * 24 * 60
NAMES = ("a", "b", "c", "d")
STUDY, STARTED = Study(name="long", privacy=Privacy("sealed")), ("a", 0.0)
DIGEST = STUDY.digest
PLACEHOLDER = bytes(71)


def model(version: int) -> GlobalModel:
    digest, base = (compute_digest(str(each).encode()) for each in (version, version - 1))
    fields = {"task": "task", "study_digest": DIGEST, "key_id": bytes(32), "judged": Metrics(0.9, 0.3, 1000)}
    updates = len(NAMES) if version else 0
    return GlobalModel(
        "long", version, version, 1, "a", digest, base if version else None, 4, updates, 0, version * 60.0, **fields
    )


def payloads(folder: Path, versions: int) -> Iterator[object]:
    for number, name in enumerate(NAMES):
        start = StartStudy(STUDY, InitialModel(model(0).digest, "task"))
        request = SiteRequest(bytes([number]) * 16, name, 1, SetApproval("long", DIGEST, True) if number else start)
        yield sign_request(request, NodeIdentity.load(member_identity(folder / name), name, is_anchored=True), "c")
    yield from map(model, range(versions))


def append(folder: Path, versions: int, sign_every: int) -> None:
    file = found("c", [create_member(folder / name, name, Member(f"{name}.example"))[0] for name in NAMES])
    (folder / "cluster.json").write_bytes(encode_file(file))
    keys = {name: read_consensus_keys(consensus_key_path(folder / name)).popitem()[1] for name in NAMES[:3]}
    store, history = EvidenceStore(folder / "evidence"), file.history
    before = next_point(GENESIS, Entry(1, 1, "leads", b"a"))
    for index, payload in enumerate(payloads(folder, versions), 2):
        entry = Entry(index, 1, "data", msgspec.msgpack.encode(payload))
        vote = Vote("sure", history.first.key, next_point(before, entry))
        signatures = dict.fromkeys(keys, PLACEHOLDER)
        if index % sign_every == 0:
            signatures = {n: key.sign(vote_label("c") + encode_vote(vote), ECDSA(SHA256())) for n, key in keys.items()}
        store.add(CertifiedEntries(before, (entry,), QuorumCertificate(vote, signatures)), history, {"long": STARTED})
        store.flush()
        before = vote.point


def reopen(folder: Path, *_: int) -> None:
    with EvidenceStore(folder / "evidence").read() as stored:
        assert stored.starts


def export(folder: Path, versions: int, _: int) -> dict[str, float]:
    """Download through the operator API, and return the longest delay of its event loop."""
    request = ExportRequest("c", STUDY, STARTED, [model(versions - 1)], dict.fromkeys(NAMES, True), {})
    node = FakeNode()
    node.evidence_chunks = lambda _, **__: export_evidence(request, EvidenceStore(folder / "evidence"))

    async def download() -> float:
        async with served(node, folder):
            chunks, longest = NodeApi(folder).evidence_chunks("long"), 0.0
            task = asyncio.create_task(asyncio.to_thread(write_atomically, folder / "evidence.json", chunks))
            while not task.done():
                began = time.monotonic()
                await asyncio.sleep(0.01)
                longest = max(longest, time.monotonic() - began - 0.01)
            await task
            return longest

    return {"loop_delay_s": round(asyncio.run(download()), 3), "file_mb": size_mb(folder / "evidence.json")}


def check(folder: Path, versions: int, _: int) -> None:
    is_valid = checker.KeyRing._is_valid
    checker.KeyRing._is_valid = lambda *args: args[-1] == PLACEHOLDER or is_valid(*args)
    report = "\n".join(checker.check(folder / "evidence.json", folder / "cluster.json", []))
    assert f"verified: versions 0 to {versions - 1}," in report


def trim(folder: Path, versions: int, _: int) -> dict[str, float]:
    store, before = EvidenceStore(folder / "evidence"), size_mb(folder / "evidence")
    with store.read() as stored:
        history, first = next(stored.records)
    entry = Entry(versions + len(NAMES) + 2, 2, "leads", b"a")
    store.add(CertifiedEntries(first.commit_qc.vote.point, (entry,), first.commit_qc), history, {})
    store.flush()
    return {"store_mb": before, "trimmed_mb": size_mb(folder / "evidence")}


def size_mb(path: Path) -> float:
    return round(path.stat().st_size / 1e6, 1)


STAGES = {stage.__name__: stage for stage in (append, reopen, export, check, trim)}


def run_stage(name: str, folder: str, *numbers: str) -> None:
    began = time.process_time()
    result = STAGES[name](Path(folder), *map(int, numbers)) or {}
    peak_kb = int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
    sys.stdout.write(json.dumps({"cpu_s": round(time.process_time() - began, 1), "peak_mb": peak_kb // 1000, **result}))


def measure(folder: Path, versions: int, sign_every: int = 100) -> dict[str, dict[str, float]]:
    """Return the CPU time, the peak memory and the other results of each stage."""
    command = [sys.executable, "-m", "tests.unit.evidence.year"]
    arguments = [str(folder), str(versions), str(sign_every)]
    root = Path(__file__).parents[3]
    return {name: json.loads(subprocess.check_output([*command, name, *arguments], cwd=root)) for name in STAGES}


if __name__ == "__main__":
    if sys.argv[1] in STAGES:
        run_stage(*sys.argv[1:])
    else:
        results = measure(Path(sys.argv[1]).resolve(), *map(int, sys.argv[2:]))
        sys.stdout.writelines(f"{name}: {result}\n" for name, result in results.items())
