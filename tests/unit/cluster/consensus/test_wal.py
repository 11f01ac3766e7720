"""The write-ahead log: saved state is recovered, torn writes are truncated, and corruption is rejected."""

import errno
import io
import os
import time
from pathlib import Path

import msgspec
import pytest

from appliance.cluster.consensus import wal
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft import membership
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.hash_chain import unchained_point
from appliance.cluster.raft.messages import Entry
from appliance.cluster.raft.snapshot import Compaction, Snapshot
from appliance.common.errors import StateError
from tests.memberships import make_membership


def entry(index: int, term: int = 1) -> Entry:
    return Entry(index, term, "data", b"entry %d of %d" % (index, term))


def fill(directory: Path) -> None:
    """Write a history of three saves."""
    with ConsensusLog(directory) as log:
        log.save(HardState(1, "node0"), None, None, [entry(1), entry(2), entry(3)])
        log.save(HardState(2, None, commit=1), None, 3, [entry(3, 2)])
        log.save(None, None, None, [entry(4, 2)])


def read_log(directory: Path) -> tuple[HardState, list[Entry]]:
    with ConsensusLog(directory) as log:
        return log.hard_state, list(log.recovered.entries)


def test_new_directory_has_empty_log(tmp_path: Path) -> None:
    assert read_log(tmp_path / "consensus") == (HardState(), [])
    assert (tmp_path / "consensus").stat().st_mode & 0o777 == 0o700


def test_saved_state_and_entries_are_recovered(tmp_path: Path) -> None:
    fill(tmp_path)
    assert read_log(tmp_path) == (HardState(2, None, commit=1), [entry(1), entry(2), entry(3, 2), entry(4, 2)])
    assert read_log(tmp_path) == (HardState(2, None, commit=1), [entry(1), entry(2), entry(3, 2), entry(4, 2)])


def test_vote_cast_later_in_term_is_recovered(tmp_path: Path) -> None:
    with ConsensusLog(tmp_path) as log:
        log.save(HardState(3), None, None, [])
        log.save(HardState(3, "node1"), None, None, [])
    assert read_log(tmp_path)[0] == HardState(3, "node1")


def test_stream_that_is_cut_anywhere_in_a_frame_yields_only_the_frames_before() -> None:
    first = wal.encode_frame(b"first")
    content = first + wal.encode_frame(b"second")
    for size in range(len(first), len(content)):
        assert list(wal.read_frames(io.BytesIO(content[:size]), size)) == [(b"first", len(first))]


def test_magic_followed_by_zeros_is_not_valid_frame() -> None:
    """An unwritten block reads as zeros, which look like a length of 0 and the CRC-32 of an empty payload."""
    assert wal.decode_frame(wal.encode_frame(b"")[:4] + bytes(8), 0) == (None, 0)
    assert wal.decode_frame(wal.encode_frame(b""), 0) == (b"", 12)


@pytest.mark.slow
def test_recovers_from_last_write_torn_at_any_byte(tmp_path: Path) -> None:
    fill(tmp_path)
    path = tmp_path / "log"
    before = path.stat().st_size
    with ConsensusLog(tmp_path) as log:
        log.save(HardState(2, None, commit=4), None, 4, [entry(4, 2), entry(5, 2)])
    original = path.read_bytes()
    for length in range(before, len(original)):
        for tail in (b"", bytes(len(original) - length)):  # a file system may extend a file before it writes the data
            path.write_bytes(original[:length] + tail)
            state, entries = read_log(tmp_path)
            assert (state.commit, len(entries)) == (1, 4), length
            assert path.stat().st_size == before
    path.write_bytes(original)
    assert read_log(tmp_path)[0].commit == 4


def test_recovers_from_last_write_with_missing_middle_page(tmp_path: Path) -> None:
    fill(tmp_path)
    path = tmp_path / "log"
    before = path.stat().st_size
    with ConsensusLog(tmp_path) as log:
        log.save(None, None, None, [entry(5, 2), entry(6, 2), entry(7, 2)])
    corrupt = bytearray(path.read_bytes())
    corrupt[before + 20 : before + 40] = bytes(20)
    path.write_bytes(corrupt)
    assert len(read_log(tmp_path)[1]) == 4
    assert (tmp_path / "log.unreadable").read_bytes() == corrupt[before:], "kept, since it could also be corruption"


def test_frames_from_newer_version_are_never_truncated(tmp_path: Path) -> None:
    fill(tmp_path)
    for name in ("log", "vote"):
        path = tmp_path / name
        original = path.read_bytes()
        newer = original + wal.encode_frame(b"future format") if name == "log" else original
        offset = newer.rindex(b"P2L1")
        path.write_bytes(newer[:offset] + b"P2L2" + newer[offset + 4 :])
        files = {each: each.read_bytes() for each in tmp_path.iterdir()}
        with pytest.raises(StateError, match=rf"byte {offset} .*{name}: .*newer"):
            ConsensusLog(tmp_path)
        assert {each: each.read_bytes() for each in tmp_path.iterdir()} == files
        path.write_bytes(original)


def test_open_rewrites_log_to_new_file(tmp_path: Path) -> None:
    """After a failed fsync, another fsync of the same file would falsely report success."""
    fill(tmp_path)
    path = tmp_path / "log"
    before, inode = path.read_bytes(), path.stat().st_ino
    with path.open("rb"), ConsensusLog(tmp_path):  # held open, so that the inode number is not reused
        assert path.read_bytes() == before
        assert path.stat().st_ino != inode


def test_rejects_corruption_at_any_byte_before_last_frame(tmp_path: Path) -> None:
    fill(tmp_path)
    path = tmp_path / "log"
    original = path.read_bytes()
    last = original.rindex(b"P2L1")
    for position in range(last):
        corrupt = bytearray(original)
        corrupt[position] ^= 0x5A
        path.write_bytes(corrupt)
        with pytest.raises(StateError, match=r"log is corrupt .*byte \d+.*don't restore"):
            ConsensusLog(tmp_path)
        assert path.read_bytes() == bytes(corrupt), "a rejected file is left unchanged"


def test_rejects_corrupt_or_missing_vote_file(tmp_path: Path) -> None:
    fill(tmp_path)
    path = tmp_path / "vote"
    original = path.read_bytes()
    for position in range(len(original)):
        corrupt = bytearray(original)
        corrupt[position] ^= 0x5A
        path.write_bytes(corrupt)
        with pytest.raises(StateError, match="vote is corrupt"):
            ConsensusLog(tmp_path)
    path.unlink()
    with pytest.raises(StateError, match="vote is missing"):
        ConsensusLog(tmp_path)


def test_rejects_vote_file_older_than_log(tmp_path: Path) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path / "other") as log:
        log.save(HardState(1, "node0"), None, None, [])
    (tmp_path / "vote").write_bytes((tmp_path / "other" / "vote").read_bytes())
    with pytest.raises(StateError, match="is older than"):
        ConsensusLog(tmp_path)


def test_directory_lock_rejects_second_open(tmp_path: Path) -> None:
    with ConsensusLog(tmp_path), pytest.raises(StateError, match="in use"):
        ConsensusLog(tmp_path)
    assert read_log(tmp_path) == (HardState(), [])


@pytest.mark.parametrize(("call", "code"), [("write", errno.ENOSPC), ("fdatasync", errno.EIO), ("replace", errno.EIO)])
def test_log_rejects_all_writes_after_write_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        real = os.write

        def fail(handle: int, *rest: bytes) -> None:
            if call == "write":
                real(handle, rest[0][:7])
            raise OSError(code, os.strerror(code))

        monkeypatch.setattr(os, call, fail)
        with pytest.raises(StateError, match="disk"):
            log.save(HardState(3, "node1", commit=1), None, None, [entry(5, 3)])
        monkeypatch.undo()
        with pytest.raises(StateError, match="disk"):
            log.save(None, None, None, [entry(5, 3)])
    state, entries = read_log(tmp_path)
    assert state.term in {2, 3}
    assert entries[:4] == [entry(1), entry(2), entry(3, 2), entry(4, 2)]


def test_term_and_vote_are_synced_before_entries_of_that_term(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    for name in ("fsync", "fdatasync", "replace"):
        real = getattr(os, name)

        def record(*arguments: object, name: str = name, real: object = real) -> object:
            calls.append(name)
            assert callable(real)
            return real(*arguments)

        monkeypatch.setattr(os, name, record)
    with ConsensusLog(tmp_path) as log:
        calls.clear()
        log.save(HardState(1, "node0"), None, None, [entry(1)])
        assert calls == ["fsync", "replace", "fsync", "fdatasync"]
        calls.clear()
        log.save(HardState(1, "node0", commit=1), None, None, [entry(2)])
        assert calls == ["fdatasync"]


def compaction(index: int, term: int, start: int, *entries: Entry) -> Compaction:
    snapshot = Snapshot(index, term, make_membership("ab"), {"a": 1}, "a", {}, b"state")
    return Compaction(snapshot, unchained_point((term, start)), entries)


def read_compacted_log(directory: Path) -> tuple[int, int, list[Entry]]:
    """Return the snapshot's index (0 if there is none), the log's start index, and its entries."""
    with ConsensusLog(directory) as log:
        snapshot = log.recovered.snapshot
        return 0 if snapshot is None else snapshot.index, log.recovered.start.index, list(log.recovered.entries)


def test_compacted_log_is_recovered_with_snapshot(tmp_path: Path) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        log.save(HardState(2, None, commit=4), compaction(4, 2, 3, entry(4, 2)), None, [])
        log.save(None, None, None, [entry(5, 2)])
        log.save(None, None, 5, [entry(5, 2), entry(6, 2)])
    assert read_compacted_log(tmp_path) == (4, 3, [entry(4, 2), entry(5, 2), entry(6, 2)])
    assert read_log(tmp_path)[0] == HardState(2, None, commit=4)


@pytest.mark.parametrize("failing", [1, 2])
def test_crash_at_either_rename_during_compaction_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    """``snapshot`` is replaced before ``log``, so a crash in between leaves the old log with the new snapshot."""
    fill(tmp_path)
    real, calls = os.replace, 0

    def fail(source: str, target: Path) -> None:
        nonlocal calls
        calls += 1
        if calls == failing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        real(source, target)

    with ConsensusLog(tmp_path) as log:
        monkeypatch.setattr(os, "replace", fail)
        with pytest.raises(StateError, match="disk"):
            log.save(None, compaction(4, 2, 4), None, [])
        monkeypatch.undo()
    covered = 0 if failing == 1 else 4
    assert read_compacted_log(tmp_path) == (covered, 0, [entry(1), entry(2), entry(3, 2), entry(4, 2)])
    assert not list(tmp_path.glob(".*.tmp"))


def test_snapshot_ahead_of_log_replaces_log_permanently(tmp_path: Path) -> None:
    """The state after a crash during snapshot installation. Nothing may be appended to the old log."""
    fill(tmp_path)
    with ConsensusLog(tmp_path / "other") as log:
        log.save(HardState(3), None, None, [])
        log.save(None, compaction(9, 3, 9), None, [])
    for name in ("snapshot", "vote"):
        (tmp_path / name).write_bytes((tmp_path / "other" / name).read_bytes())
    with ConsensusLog(tmp_path) as log:
        assert (log.recovered.start.index, log.recovered.entries, log.hard_state.commit) == (9, (), 9)
        log.save(None, None, None, [entry(10, 3)])
    assert read_compacted_log(tmp_path) == (9, 9, [entry(10, 3)])


def test_rejects_corrupt_or_missing_file_after_compaction(tmp_path: Path) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        log.save(HardState(2, None, commit=4), compaction(4, 2, 3, entry(4, 2)), None, [])
    for name in ("snapshot", "log"):
        path = tmp_path / name
        original = path.read_bytes()
        for position in range(len(original)):
            path.write_bytes(original[:position] + bytes([original[position] ^ 0x5A]) + original[position + 1 :])
            with pytest.raises(StateError, match=rf"{name} is corrupt"):
                ConsensusLog(tmp_path)
        path.unlink()
        with pytest.raises(StateError, match="is missing"):
            ConsensusLog(tmp_path)
        path.write_bytes(original)
    assert read_compacted_log(tmp_path) == (4, 3, [entry(4, 2)])


_ONE_TO_THREE = [("entry", entry(1)), ("entry", entry(2)), ("entry", entry(3, 2))]
_VOTER_AND_LEARNER = membership.Membership({"a": "place"}, {"a": "place"})


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([("entry", entry(1, 2)), ("entry", entry(2, 1))], id="decreasing terms"),
        pytest.param([("begins", 4, 2), ("entry", entry(5, 1))], id="term below start term"),
        pytest.param(
            [*_ONE_TO_THREE, ("truncate", 3), ("entry", entry(3, 3)), ("entry", entry(4, 2))],
            id="decreasing terms after truncation",
        ),
        pytest.param([("begins", 4, 0)], id="nonzero start index with term 0"),
        pytest.param([*_ONE_TO_THREE, ("commit", 4)], id="commit index past last entry"),
        pytest.param([*_ONE_TO_THREE, ("commit", 2), ("truncate", 2)], id="truncation of committed entries"),
    ],
)
def test_rejects_inconsistent_records_with_valid_checksums(tmp_path: Path, records: list[object]) -> None:
    fill(tmp_path)
    (tmp_path / "log").write_bytes(wal.encode_frame(msgspec.msgpack.encode(records)))
    for _ in range(2):
        with pytest.raises(StateError, match=r"log is corrupt .*byte 0; .*p2pfl-node member remove"):
            ConsensusLog(tmp_path)


@pytest.mark.parametrize(
    "record",
    [
        pytest.param(("entry", (5, 2, "future kind", b"", None)), id="unknown entry kind"),
        pytest.param(("weather", 5), id="unknown record type"),
        pytest.param(("entry", Entry(5, 2, "members", b"none")), id="unknown membership format"),
        pytest.param(
            ("entry", Entry(5, 2, "members", membership.encode_membership(_VOTER_AND_LEARNER))),
            id="node is voter and learner",
        ),
    ],
)
def test_intact_but_unknown_last_record_is_preserved_and_prevents_startup(tmp_path: Path, record: object) -> None:
    """As after a downgrade: the record was acknowledged, so it must not be truncated like a torn write."""
    fill(tmp_path)
    path = tmp_path / "log"
    before = path.stat().st_size
    with path.open("ab") as file:
        file.write(wal.encode_frame(msgspec.msgpack.encode([record])))
    files = {each: each.read_bytes() for each in tmp_path.iterdir()}
    with pytest.raises(StateError, match=rf"byte {before} .*newer version"):
        ConsensusLog(tmp_path)
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == files


@pytest.mark.parametrize("name", ["vote", "voters", "snapshot"])
def test_intact_file_in_unknown_format_prevents_startup(tmp_path: Path, name: str) -> None:
    fill(tmp_path)
    (tmp_path / name).write_bytes(wal.encode_frame(msgspec.msgpack.encode(["future format"])))
    with pytest.raises(StateError, match=rf"byte 0 .*{name}: .*newer version"):
        ConsensusLog(tmp_path)


@pytest.mark.parametrize(
    ("records", "index", "term"),
    [
        pytest.param([*_ONE_TO_THREE, ("commit", 3)], 2, 2, id="conflict below commit index"),
        pytest.param([*_ONE_TO_THREE, ("commit", 3)], 3, 1, id="conflict at commit index"),
        pytest.param([*_ONE_TO_THREE, ("commit", 3)], 9, 1, id="higher index with lower term"),
        pytest.param([("begins", 4, 2), ("entry", entry(5, 2))], 4, 1, id="conflict at log start"),
    ],
)
def test_rejects_snapshot_conflicting_with_committed_entries(
    tmp_path: Path, records: list[object], index: int, term: int
) -> None:
    """Such a snapshot would undo committed entries. Only uncommitted entries may be discarded."""
    fill(tmp_path)
    with ConsensusLog(tmp_path / "other") as log:
        log.save(HardState(2), compaction(index, term, index), None, [])
    (tmp_path / "snapshot").write_bytes((tmp_path / "other" / "snapshot").read_bytes())
    (tmp_path / "log").write_bytes(wal.encode_frame(msgspec.msgpack.encode(records)))
    for _ in range(2):
        with pytest.raises(StateError, match=rf"entry {index} .*term {term}, conflicts .*don't restore"):
            ConsensusLog(tmp_path)


def test_snapshot_may_replace_uncommitted_entries(tmp_path: Path) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path / "other") as log:
        log.save(HardState(3), compaction(3, 3, 3), None, [])
    for name in ("snapshot", "vote"):
        (tmp_path / name).write_bytes((tmp_path / "other" / name).read_bytes())
    assert read_compacted_log(tmp_path) == (3, 3, [])


def test_compaction_syncs_snapshot_before_replacing_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(tmp_path)
    calls: list[str] = []
    real_replace, real_fsync = os.replace, os.fsync

    def replace(source: str, target: Path) -> None:
        calls.append(target.name)
        real_replace(source, target)

    def fsync(handle: int) -> None:
        calls.append("fsync")
        real_fsync(handle)

    monkeypatch.setattr(os, "replace", replace)
    monkeypatch.setattr(os, "fsync", fsync)
    with ConsensusLog(tmp_path) as log:
        calls.clear()
        log.save(HardState(2, None, commit=4), compaction(4, 2, 4), None, [])
    assert calls[:6] == ["fsync", "snapshot", "fsync", "fsync", "log", "fsync"]


def test_append_cost_is_independent_of_log_length(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fdatasync", lambda _handle: None)
    with ConsensusLog(tmp_path) as log:
        log.save(HardState(1), None, None, [])

        def cost(first: int, count: int) -> float:
            start = time.process_time()
            for index in range(first, first + count):
                log.save(None, None, None, [entry(index)])
            return time.process_time() - start

        early = cost(1, 1000)
        log.save(None, None, None, [entry(index) for index in range(1001, 50_001)])
        assert cost(50_001, 1000) < 5 * early + 0.1


def test_directory_creation_failure_raises_state_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StateError, match="can't open"):
        ConsensusLog(tmp_path / "file" / "consensus")
