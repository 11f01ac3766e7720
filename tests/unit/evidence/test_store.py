"""The evidence store survives crashes, a full disk and files from other versions, and its size is bounded."""

import errno
import os
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import DiskFullError
from appliance.common.ids import compute_digest
from appliance.common.model_metadata import GlobalModel
from appliance.evidence import store
from appliance.evidence.store import EvidenceStore
from appliance.raft.hard_state import VoterHistory
from appliance.raft.hash_chain import GENESIS, next_point
from appliance.raft.membership import make_membership
from appliance.raft.messages import Entry, QuorumCertificate, Vote
from appliance.raft.ready import CertifiedEntries

ROLL = VoterHistory(make_membership("abc"))


def commits(versions: int, study: str = "digits") -> list[CertifiedEntries]:
    """Return certified segments: one for a leader's first entry, then one per model version."""
    entries = [Entry(1, 1, "leads", b"a")]
    for version in range(versions):
        digest = compute_digest(str(version).encode())
        model = GlobalModel(study, version, version, 1, "a", digest, None, 3, 3, 3, 0.0)
        entries.append(Entry(version + 2, 1, "data", msgspec.msgpack.encode(model)))
    found, before = [], GENESIS
    for entry in entries:
        mark = next_point(before, entry)
        found.append(
            CertifiedEntries(before, (entry,), QuorumCertificate(Vote("sure", b"", mark), {"a": b"signature"}))
        )
        before = mark
    return found


def joined(stretches: list[CertifiedEntries]) -> CertifiedEntries:
    """Merge segments into one, as a node reports them after a restart."""
    return CertifiedEntries(stretches[0].before, tuple(each.entries[0] for each in stretches), stretches[-1].proof)


def add(evidence: EvidenceStore, stretch: CertifiedEntries, roll: VoterHistory = ROLL) -> None:
    evidence.add(stretch, roll)
    evidence.flush()


def kept(path: Path) -> list[CertifiedEntries]:
    return [stretch for _, stretch in EvidenceStore(path).read().segments]


def test_restart_neither_duplicates_nor_loses_entries(tmp_path: Path) -> None:
    all_, path = commits(5), tmp_path / "evidence"
    before = EvidenceStore(path)
    for stretch in all_[:3]:
        add(before, stretch)
    assert kept(path) == all_[1:3], "a leader's first entry belongs to no study"
    add(EvidenceStore(path), joined(all_))
    assert kept(path) == [*all_[1:3], joined(all_[3:])]


def test_torn_write_is_repeated_after_restart(tmp_path: Path) -> None:
    all_, path = commits(2), tmp_path / "evidence"
    for stretch in all_:
        add(EvidenceStore(path), stretch)
    path.write_bytes(path.read_bytes()[:-10])
    add(EvidenceStore(path), joined(all_))
    assert kept(path) == all_[1:]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("index", [0, -1])
def test_unreadable_frames_are_preserved(tmp_path: Path, index: int) -> None:
    """Frames written by a newer version, at the start or the end of the file."""
    all_, path = commits(3), tmp_path / "evidence"
    for stretch in all_:
        add(EvidenceStore(path), stretch)
    content = path.read_bytes().split(b"P2L1")[1:]
    content[index] = b"P2L9" + content[index]
    path.write_bytes(b"".join(each if each.startswith(b"P2L9") else b"P2L1" + each for each in content))
    before = path.read_bytes()
    add(EvidenceStore(path), joined(all_))
    assert sorted(each.entries[-1].index for each in kept(path))[-1] == 4
    assert (tmp_path / "evidence.unreadable").read_bytes() == before


def test_store_resumes_without_gap_after_disk_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    all_, path = commits(3), tmp_path / "evidence"
    evidence, write = EvidenceStore(path), os.write
    add(evidence, all_[1])

    def full(handle: int, content: bytes) -> int:
        if len(content) < 100:
            raise OSError(errno.ENOSPC, "")
        return write(handle, content[:100])

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        with pytest.raises(DiskFullError):
            add(evidence, all_[2])
    add(evidence, all_[3])
    assert kept(path) == all_[1:], "the failed write leaves no gap"


def test_trimming_drops_old_versions_and_keeps_equivocation_proofs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_ENTRIES", 10)
    monkeypatch.setattr(store, "TRIM_AFTER", 10)
    path = tmp_path / "evidence"
    evidence = EvidenceStore(path)
    contradiction = commits(1)[0].proof, commits(2)[1].proof
    evidence.add_equivocation(*contradiction)
    for stretch in commits(100):
        add(evidence, stretch)
    found = evidence.read()
    assert found.equivocations == [contradiction]
    assert found.segments[-1] == (ROLL, commits(100)[-1])
    assert 10 <= len(found.segments) <= 30


def test_each_segment_is_stored_with_its_voter_history(tmp_path: Path) -> None:
    evidence, others = EvidenceStore(tmp_path / "evidence"), VoterHistory(make_membership("abcd"))
    first, second, third = commits(3)[1:]
    for stretch, roll in [(first, ROLL), (second, ROLL), (third, others)]:
        add(evidence, stretch, roll)
    assert evidence.read().segments == [(ROLL, first), (ROLL, second), (others, third)]
