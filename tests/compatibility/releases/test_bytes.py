"""Everything that a release has stored re-encodes to identical bytes, because unused fields are never written.

This keeps digests, approvals and privacy ledgers valid.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from appliance.cluster.consensus import wal
from appliance.cluster.raft import messages as consensus
from appliance.cluster.raft.snapshot import decode_snapshot, encode_snapshot
from appliance.common.ids import Digest, StudyName
from appliance.common.zero_copy import encode_parts
from appliance.config.config import load
from appliance.evidence import store
from appliance.federation.secagg import share_store
from appliance.federation.storage import evaluations
from appliance.federation.storage import updates as update_stores
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import CommittedChange, SignedRequest
from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study
from appliance.trainer.loading import task_loader
from appliance.trainer.privacy.ledger import LedgerEntry
from appliance.trainer.trainer import Trainer
from appliance.trainer.training import checkpoint
from tests.compatibility.releases.stored import RELEASES, UNSIGNED, unpack

DIGEST_BYTES = 32

MAY_GAIN_FIELDS = {"b76272b"}
"""Releases that can't read later commits anyway, so their consensus records and payloads may gain fields."""

DEFAULT_STUDY_DIGEST = "sha256:6ea08959e441cb7c74e360841dae59c85e4e3467da0e503cd5e1f53afa9418da"
"""The digest of a study file that contains only ``name = "x"``."""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=RELEASES)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def stored(release: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("stored")
    unpack(release, folder)
    return folder


def states(stored: Path) -> list[Path]:
    return sorted(file.with_name("state") for file in stored.glob("*/*/node.toml"))


def payloads(file: Path) -> Iterator[bytes]:
    content, position = file.read_bytes(), 0
    while position < len(content):
        payload, position = wal.decode_frame(content, position)
        assert payload is not None
        yield payload


def round_trips(stored: bytes | memoryview, written: bytes, release: str) -> bool:
    """Return whether the new bytes equal the stored ones, or extend them for a release in ``MAY_GAIN_FIELDS``."""
    if release not in MAY_GAIN_FIELDS:
        return written == stored
    return _is_extended_by(msgspec.msgpack.decode(stored), msgspec.msgpack.decode(written))


def _is_extended_by(stored: object, written: object) -> bool:
    if isinstance(stored, list) and isinstance(written, list):
        return len(stored) <= len(written) and all(map(_is_extended_by, stored, written))
    if isinstance(stored, dict) and isinstance(written, dict):
        return all(key in written and _is_extended_by(each, written[key]) for key, each in stored.items())
    return stored == written


def entries(state: Path) -> Iterator[consensus.Entry]:
    """Yield the entries of a node's log."""
    for payload in payloads(state / "consensus/log"):
        yield from (record.entry for record in wal._decoder.decode(payload) if isinstance(record, wal._EntryRecord))


def test_stored_consensus_state_round_trips(stored: Path, release: str) -> None:
    for state in states(stored):
        for file in (state / "consensus/vote", state / "consensus/log"):
            for payload in payloads(file):
                assert round_trips(payload, wal._encoder.encode(wal._decoder.decode(payload)), release)
        (payload,) = payloads(state / "consensus/snapshot")
        snapshot = decode_snapshot(payload)
        assert round_trips(payload, encode_snapshot(snapshot), release)
        assert round_trips(snapshot.state, Studies.decode(snapshot.state).encode(), release)


def test_stored_log_entries_round_trip(stored: Path, release: str) -> None:
    kinds = set()
    for state in states(stored):
        content = (state / "consensus/log").read_bytes()
        position = 0
        for entry in entries(state):
            position = content.find(msgspec.msgpack.encode(entry), position)
            assert position >= 0, "nodes sign its hash"
            if entry.kind == "data":
                decoded = decode_entry_payload(entry.data)
                assert round_trips(entry.data, msgspec.msgpack.encode(decoded), release)
                kinds.add(type(decoded))
    assert {GlobalModel, CommittedChange if release in UNSIGNED else SignedRequest} <= kinds


def read_payload(file: Path, magic: bytes) -> memoryview:
    content = file.read_bytes()
    assert content.startswith(magic)
    return memoryview(content)[len(magic) + DIGEST_BYTES :]


def test_stored_evaluations_shares_and_updates_round_trip(stored: Path, release: str) -> None:
    residuals = updates = 0
    for state in states(stored):
        content = read_payload(state / "judgements", evaluations.EvaluationStore._MAGIC)
        assert msgspec.msgpack.encode(evaluations._decoder.decode(content)) == content
        content = read_payload(state / "locks/locks", share_store.ShareStore._MAGIC)
        assert round_trips(content, msgspec.msgpack.encode(share_store._decoder.decode(content)), release)
        if (state / "update/residual").exists():
            content = read_payload(state / "update/residual", update_stores.ResidualStore._MAGIC)
            assert b"".join(encode_parts(update_stores._residual_decoder.decode(content))) == content
            residuals += 1
        if (state / "update/update").exists():
            content = read_payload(state / "update/update", update_stores.UpdateStore._MAGIC)
            assert msgspec.msgpack.encode(update_stores._record_decoder.decode(content)) == content
            updates += 1
    assert residuals, "the archive has no residual"
    assert updates, "the archive has no pending update"


def test_stored_evidence_round_trips(stored: Path, release: str) -> None:
    files = [file for state in states(stored) for file in state.glob("evidence")]
    assert files or release in UNSIGNED
    for file in files:
        for payload in payloads(file):
            assert store._encoder.encode(store._decoder.decode(payload)) == payload


def test_stored_checkpoint_and_privacy_ledger_round_trip(stored: Path) -> None:
    for state in states(stored):
        files = list(state.glob("trainer/checkpoint/*"))
        assert files, "the archive has no checkpoint"
        for file in files:
            content = read_payload(file, checkpoint._MAGIC)
            header = checkpoint._decode(content).header
            assert bytes(content[checkpoint._LENGTH_BYTES :]).startswith(msgspec.msgpack.encode(header))

        ledger = (state / "trainer/privacy/loans.json").read_bytes()
        assert (
            msgspec.json.format(msgspec.json.encode(msgspec.json.decode(ledger, type=dict[Digest, LedgerEntry])))
            == ledger
        )


def studies(stored: Path, cluster: str) -> dict[StudyName, StudyState]:
    (payload,) = payloads(stored / cluster / "node0/state/consensus/snapshot")
    return Studies.decode(decode_snapshot(payload).state).by_name


def test_study_digests_are_unchanged(stored: Path) -> None:
    """Approvals and privacy ledgers are keyed by them."""
    assert Study(name="x", privacy=Privacy("sealed")).digest == DEFAULT_STUDY_DIGEST
    for cluster in ("clean", "killed"):
        recorded = json.loads((stored / f"{cluster}.json").read_text())["studies"]
        decoded = {name: state.study.digest for name, state in studies(stored, cluster).items()}
        assert decoded == {each["name"]: each["digest"] for each in recorded}


def test_task_fingerprints_and_code_digests_are_unchanged(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lineage can only continue with the task that it started with."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    sys.modules.pop("small_task", None)  # each release has its own
    node = load(stored / "clean/node0/node.toml")
    for state in studies(stored, "clean").values():
        task = task_loader.load(state.study.task, node.data[state.study.task.data], tmp_path, node.studies.code)
        assert Trainer(state.study.training, task).fingerprint == state.initial.task
