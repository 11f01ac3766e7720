"""The evidence store survives crashes, a full disk and files from other versions, and drops deleted studies only."""

import errno
import os
from pathlib import Path

import msgspec
import pytest

from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS, next_point
from appliance.cluster.raft.messages import Entry, QuorumCertificate, Vote
from appliance.cluster.raft.ready import CertifiedEntries
from appliance.common.errors import DiskFullError, StateError
from appliance.common.ids import compute_digest
from appliance.evidence import store
from appliance.evidence.store import EvidenceStore
from appliance.protocol.model_metadata import GlobalModel
from tests.memberships import make_membership

HISTORY = VoterHistory(make_membership("abc"))


def make_segments(versions: int, study: str = "digits") -> list[CertifiedEntries]:
    """Return certified segments: one for a leader's first entry, then one per model version."""
    entries = [Entry(1, 1, "leads", b"a")]
    for version in range(versions):
        digest = compute_digest(str(version).encode())
        model = GlobalModel(study, version, version, 1, "a", digest, None, 3, 3, 3, 0.0)
        entries.append(Entry(version + 2, 1, "data", msgspec.msgpack.encode(model)))
    segments, before = [], GENESIS
    for entry in entries:
        point = next_point(before, entry)
        segments.append(
            CertifiedEntries(before, (entry,), QuorumCertificate(Vote("sure", b"", point), {"a": b"signature"}))
        )
        before = point
    return segments


def merge(segments: list[CertifiedEntries]) -> CertifiedEntries:
    """Merge segments into one, as a node reports them after a restart."""
    return CertifiedEntries(segments[0].before, tuple(each.entries[0] for each in segments), segments[-1].commit_qc)


def add(evidence: EvidenceStore, segment: CertifiedEntries, history: VoterHistory = HISTORY) -> None:
    evidence.add(segment, history)
    evidence.flush()


def stored_segments(path: Path) -> list[CertifiedEntries]:
    return [segment for _, segment in records(EvidenceStore(path))]


def records(evidence: EvidenceStore) -> list:
    with evidence.read() as stored:
        return list(stored.records)


def test_restart_neither_duplicates_nor_loses_entries(tmp_path: Path) -> None:
    segments, path = make_segments(5), tmp_path / "evidence"
    before = EvidenceStore(path)
    for segment in segments[:3]:
        add(before, segment)
    assert stored_segments(path) == segments[1:3], "a leader's first entry belongs to no study"
    add(EvidenceStore(path), merge(segments))
    assert stored_segments(path) == [*segments[1:3], merge(segments[3:])]


def test_torn_write_is_repeated_after_restart(tmp_path: Path) -> None:
    segments, path = make_segments(2), tmp_path / "evidence"
    for segment in segments:
        add(EvidenceStore(path), segment)
    path.write_bytes(path.read_bytes()[:-10])
    add(EvidenceStore(path), merge(segments))
    assert stored_segments(path) == segments[1:]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("index", [0, -1])
def test_unreadable_frames_are_preserved(tmp_path: Path, index: int) -> None:
    """Frames written by a newer version, at the start or the end of the file."""
    segments, path = make_segments(3), tmp_path / "evidence"
    for segment in segments:
        add(EvidenceStore(path), segment)
    content = path.read_bytes().split(b"P2L1")[1:]
    content[index] = b"P2L9" + content[index]
    path.write_bytes(b"".join(each if each.startswith(b"P2L9") else b"P2L1" + each for each in content))
    before = path.read_bytes()
    add(EvidenceStore(path), merge(segments))
    assert sorted(each.entries[-1].index for each in stored_segments(path))[-1] == 4
    assert (tmp_path / "evidence.unreadable").read_bytes() == before


def test_store_resumes_without_gap_after_disk_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    segments, path = make_segments(3), tmp_path / "evidence"
    evidence, write = EvidenceStore(path), os.write
    add(evidence, segments[1])

    def full(handle: int, content: bytes) -> int:
        if len(content) < 100:
            raise OSError(errno.ENOSPC, "")
        return write(handle, content[:100])

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        with pytest.raises(DiskFullError):
            add(evidence, segments[2])
    add(evidence, segments[3])
    assert stored_segments(path) == segments[1:], "the failed write leaves no gap"


def test_trimming_drops_deleted_studies_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MIN_TRIM_BYTES", 1000)
    evidence = EvidenceStore(tmp_path / "evidence")
    equivocation = make_segments(1)[0].commit_qc, make_segments(2)[1].commit_qc
    evidence.add_equivocation(*equivocation)
    kept, deleted = make_segments(101)[1:], make_segments(100, "deleted")[1:]
    segments = [*kept[:30], *deleted[30:], kept[100]]
    studies = {"digits": ("a", 0.0), "deleted": ("a", 0.0)}
    for segment in segments[:-1]:
        evidence.add(segment, HISTORY, studies)
    evidence.add(segments[0], HISTORY, {})  # a replay after a restart says nothing about later studies
    with evidence.read() as before:
        evidence.add(segments[-1], HISTORY, {"digits": ("a", 0.0)})
        evidence.flush()
        assert list(before.records) == [equivocation, *((HISTORY, each) for each in segments[:-1])]
    assert records(evidence) == [equivocation, *((HISTORY, each) for each in (*kept[:30], kept[100]))]
    assert [each.name for each in tmp_path.iterdir()] == ["evidence"]


def test_damage_after_the_start_fails_the_export(tmp_path: Path) -> None:
    path = tmp_path / "evidence"
    evidence = EvidenceStore(path)
    for segment in make_segments(3):
        add(evidence, segment)
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    with pytest.raises(StateError, match="damaged"):
        records(evidence)


def test_each_segment_is_stored_with_its_voter_history(tmp_path: Path) -> None:
    evidence, other_history = EvidenceStore(tmp_path / "evidence"), VoterHistory(make_membership("abcd"))
    first, second, third = make_segments(3)[1:]
    for segment, history in [(first, HISTORY), (second, HISTORY), (third, other_history)]:
        add(evidence, segment, history)
    assert records(evidence) == [(HISTORY, first), (HISTORY, second), (other_history, third)]
