"""What is kept for auditors survives a crash, a full disk and another version, and does not grow for ever."""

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
    """Return what commits a leader's first entry, and then each version."""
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
    """Return the same as one stretch: what a node shows first after a restart."""
    return CertifiedEntries(stretches[0].before, tuple(each.entries[0] for each in stretches), stretches[-1].proof)


def add(evidence: EvidenceStore, stretch: CertifiedEntries, roll: VoterHistory = ROLL) -> None:
    evidence.add(stretch, roll)
    evidence.flush()


def kept(path: Path) -> list[CertifiedEntries]:
    return [stretch for _, stretch in EvidenceStore(path).read().segments]


def test_after_a_restart_nothing_is_kept_twice_and_nothing_is_missing(tmp_path: Path) -> None:
    all_, path = commits(5), tmp_path / "evidence"
    before = EvidenceStore(path)
    for stretch in all_[:3]:
        add(before, stretch)
    assert kept(path) == all_[1:3], "a leader's first entry is about no study"
    add(EvidenceStore(path), joined(all_))
    assert kept(path) == [*all_[1:3], joined(all_[3:])]


def test_an_unfinished_write_comes_again(tmp_path: Path) -> None:
    all_, path = commits(2), tmp_path / "evidence"
    for stretch in all_:
        add(EvidenceStore(path), stretch)
    path.write_bytes(path.read_bytes()[:-10])
    add(EvidenceStore(path), joined(all_))
    assert kept(path) == all_[1:]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("place", [0, -1])
def test_what_cannot_be_read_is_never_removed(tmp_path: Path, place: int) -> None:
    """Frames of a later version, at the beginning or at the end."""
    all_, path = commits(3), tmp_path / "evidence"
    for stretch in all_:
        add(EvidenceStore(path), stretch)
    content = path.read_bytes().split(b"P2L1")[1:]
    content[place] = b"P2L9" + content[place]
    path.write_bytes(b"".join(each if each.startswith(b"P2L9") else b"P2L1" + each for each in content))
    before = path.read_bytes()
    add(EvidenceStore(path), joined(all_))
    assert sorted(each.entries[-1].index for each in kept(path))[-1] == 4
    assert (tmp_path / "evidence.unreadable").read_bytes() == before


def test_after_a_full_disk_it_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    assert kept(path) == all_[1:], "nothing is missing in between"


def test_old_versions_go_and_what_else_was_said_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_who_may_sign_is_kept_with_what_they_have_signed(tmp_path: Path) -> None:
    evidence, others = EvidenceStore(tmp_path / "evidence"), VoterHistory(make_membership("abcd"))
    first, second, third = commits(3)[1:]
    for stretch, roll in [(first, ROLL), (second, ROLL), (third, others)]:
        add(evidence, stretch, roll)
    assert evidence.read().segments == [(ROLL, first), (ROLL, second), (others, third)]
