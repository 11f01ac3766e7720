"""The consensus write-ahead log (WAL). Whatever ``save`` stores survives a crash (Raft paper, figure 2).

The state consists of four files in one directory, which a single process locks (``lock``):

- ``vote``: the term, the vote, and the quorum certificate that justifies the term. They form one record because they
  must change together. Replaced atomically.
- ``voters``: the voter set and the certificate of each membership change (``VoterHistory``). Replaced atomically.
- ``snapshot``: the state after the compacted entries. Replaced atomically.
- ``log``: each save appends one frame. Its msgpack payload is a sequence of records: truncations, entries, a commit
  index, the latest prepared point (the log position with a prepare quorum certificate, as in PBFT), and the highest
  such point that each member has signed. Truncation is itself a record, so nothing is ever overwritten. Compaction
  replaces the whole file atomically, and the new file's first record names the entry after which it starts.

Each file consists of frames: a header (magic, length, CRC-32 of length and payload) followed by the payload. Frames are
only ever appended, so a torn write can be distinguished from corruption.

A crash during a write leaves a frame with a bad checksum at the end of the log. That frame was never acknowledged, so
it is quarantined. Corruption before the end is fatal, because other nodes rely on the frames after it. An intact frame
that this version can't decode may come from a newer version, so the node does not start. Inconsistent records are also
fatal: the file's content is not trusted.

Opening the log copies it to a new file. After a failed fsync, Linux marks the pages clean, so a second fsync of the
same file succeeds although nothing is on disk (Rebello et al., "Can Applications Recover from fsync Failures?", 2020).
"""

import logging
import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec import Struct

from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS, unchained_point
from appliance.cluster.raft.membership import check_membership, decode_membership
from appliance.cluster.raft.messages import Entry, EntryId, Hash, Index, LogPoint, QuorumCertificate
from appliance.cluster.raft.snapshot import Compaction, PersistedLog, Snapshot, decode_snapshot, encode_snapshot
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName, Term
from appliance.system.files import (
    lock_directory,
    quarantine_path,
    read_if_exists,
    state_errors,
    write_atomically,
    write_fully,
)

_HEADER = struct.Struct("<4sII")
_MAGIC = b"P2L1"
_MAGIC_PREFIX = _MAGIC[:3]


def encode_frame(payload: bytes) -> bytes:
    """Prefix a payload with its frame header."""
    return _HEADER.pack(_MAGIC, len(payload), _checksum(payload)) + payload


def decode_frame(content: bytes, position: int) -> tuple[bytes | None, int]:
    """Return the payload and end offset of the frame at ``position``. The payload is None if it is not intact."""
    start = position + _HEADER.size
    if start > len(content):
        return None, position

    magic, length, checksum = _HEADER.unpack_from(content, position)
    payload = content[start : start + length]
    is_complete = magic == _MAGIC and len(payload) == length
    if not is_complete or _checksum(payload) != checksum:
        return None, position
    return payload, start + length


def read_frames(stream: BinaryIO, size: int) -> Iterator[tuple[bytes, int]]:
    """Yield the payload and end offset of each frame in the first ``size`` bytes, until one is not intact."""
    end = 0
    while end < size:
        header = stream.read(_HEADER.size)
        if len(header) != _HEADER.size:
            return
        _, length, _ = _HEADER.unpack(header)
        end += _HEADER.size + length
        if end > size:
            return

        payload, _ = decode_frame(header + stream.read(length), position=0)
        if payload is None:
            return
        yield payload, end


def has_other_version(content: bytes, position: int) -> bool:
    """Return whether the frame at ``position`` has a different format version than this code can read."""
    magic = content[position : position + len(_MAGIC)]
    if magic == _MAGIC or not magic.startswith(_MAGIC_PREFIX):
        return False
    version = magic.removeprefix(_MAGIC_PREFIX)
    return version.isdigit()


def is_torn(content: bytes, position: int) -> bool:
    """Return whether the bytes from ``position`` on can be a torn write, as opposed to corruption.

    A torn write is never followed by an intact frame.
    """
    following = content.find(_MAGIC, position + 1)
    while following >= 0:
        payload, _ = decode_frame(content, following)
        if payload is not None:
            return False
        following = content.find(_MAGIC, following + 1)
    return True


def _checksum(payload: bytes) -> int:
    """Return the CRC-32 of a payload's length, followed by the payload."""
    length = struct.pack("<I", len(payload))
    return zlib.crc32(payload, zlib.crc32(length))


class _BaseRecord(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    pass


class _VoteRecord(_BaseRecord, frozen=True, tag="vote"):
    term: Term
    voted_for: NodeName | None
    term_qc: QuorumCertificate | None = None
    """The quorum certificate that justifies the term."""


class _StartRecord(_BaseRecord, frozen=True, tag="begins"):
    after: Index
    term: Term
    chain: Hash = b""
    """The log's hash chain value at index ``after``, after which the file starts. Empty if written by version 0.1."""

    @property
    def start(self) -> LogPoint:
        if not self.chain:
            return unchained_point((self.term, self.after))
        return LogPoint(term=self.term, index=self.after, chain=self.chain)

    @property
    def is_consistent(self) -> bool:
        """Whether the index and the term are both 0, as before the first entry, or both positive."""
        if self.after == 0:
            return self.term == 0
        return self.term > 0


class _EntryRecord(_BaseRecord, frozen=True, tag="entry"):
    entry: Entry


class _TruncateRecord(_BaseRecord, frozen=True, tag="truncate"):
    first: Index


class _CommitRecord(_BaseRecord, frozen=True, tag="commit"):
    index: Index


class _PreparedRecord(_BaseRecord, frozen=True, tag="proven"):
    """The latest prepared point, as its quorum certificate, and the entries that lead to it."""

    prepared_qc: QuorumCertificate
    entries: tuple[Entry, ...]

    @property
    def is_consistent(self) -> bool:
        """Whether the entries are contiguous and end at the prepared point. A committed point has no entries."""
        if not self.entries:
            return True

        point = self.prepared_qc.vote.point
        first = point.index - len(self.entries) + 1
        expected_indexes = list(range(first, point.index + 1))
        indexes = [entry.index for entry in self.entries]
        return indexes == expected_indexes and self.entries[-1].term == point.term

    def leaves_gap_after(self, last_index: Index) -> bool:
        """Return whether entries are missing between the end of a log and this record's first entry."""
        return bool(self.entries) and self.entries[0].index > last_index + 1


class _HighWaterMarksRecord(_BaseRecord, frozen=True, tag="signed"):
    """The highest prepared point that each member has signed; see ``HardState``."""

    high_water_marks: dict[NodeName, EntryId]


class _LegacyPeerRecord(_BaseRecord, frozen=True, tag="remembered"):
    """A legacy record of version 0.1 about other nodes' logs. Ignored, because it is not backed by signatures."""

    held: dict[NodeName, EntryId]
    lacks: EntryId


_Record = (
    _VoteRecord
    | _StartRecord
    | _EntryRecord
    | _TruncateRecord
    | _CommitRecord
    | _PreparedRecord
    | _HighWaterMarksRecord
    | _LegacyPeerRecord
)
_Records = tuple[_Record, ...]
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[_Records] = msgspec.msgpack.Decoder(_Records)
_history_decoder = msgspec.msgpack.Decoder(VoterHistory)
_log = logging.getLogger(__name__)
_REMEDY = (
    "don't restore an old copy: remove this node from the cluster (p2pfl-node member remove, on another one), empty "
    "its state directory, set cluster.join = true, start it, and add it again (p2pfl-node member add) "
    '(docs/operations/backup-and-recovery.md, "Replace a disk or a damaged state directory")'
)


class ConsensusLog(AbstractContextManager["ConsensusLog"]):
    """The durable consensus state in one directory. It does blocking I/O, so don't call it on the event loop.

    Attributes:
        hard_state, recovered: the hard state and the log that were found on opening. Later saves do not update them.

    Raises StateError if the directory is inaccessible, locked by another process, or corrupt.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._error: StateError | None = None
        self._fd: int | None = None
        self._lock_fd = lock_directory(directory)
        try:
            self._vote = self._read_vote()
            snapshot = self._read_snapshot()
            replay = _Replay(directory / "log", has_snapshot=snapshot is not None)
            self.recovered = self._reconcile(snapshot, replay)
            self._validate_term()
            self.hard_state = self._recover_hard_state(replay)
            self._saved = self.hard_state

            snapshot_replaces_log = self.recovered.start != replay.start
            if snapshot_replaces_log:
                assert self.recovered.snapshot is not None  # noqa: S101 - only a snapshot replaces a log
                compaction = Compaction(snapshot=self.recovered.snapshot, start=self.recovered.start, entries=())
                self._rewrite(compaction, self.hard_state)
            else:
                self._copy_to_new_file(replay)
        except BaseException:
            os.close(self._lock_fd)
            raise

    def save(
        self,
        hard_state: HardState | None,
        compaction: Compaction | None,
        truncate_from: Index | None,
        entries: Sequence[Entry],
    ) -> None:
        """Persist, in order, one ``Ready`` batch of changes from the Raft core. They are durable when this returns.

        Raises StateError on an I/O error. The state of the file's tail is then unknown, so every later save raises the
        same error until the log is reopened.
        """
        if self._error is not None:
            raise self._error

        state = hard_state or self._saved
        try:
            if hard_state is not None:
                self._save_vote(_VoteRecord(term=state.term, voted_for=state.voted_for, term_qc=state.term_qc))
                if state.voter_history != self._saved.voter_history:
                    frame = encode_frame(_encoder.encode(state.voter_history))
                    write_atomically(self._directory / "voters", frame)

            if compaction is not None:
                self._save_snapshot(compaction.snapshot)
                self._rewrite(compaction, state)
            else:
                records: list[_Record] = []
                if truncate_from is not None:
                    records.append(_TruncateRecord(first=truncate_from))
                records += [_EntryRecord(entry=entry) for entry in entries]
                records += _diff_records(self._saved, state)
                if records:
                    self._append(_encode_records(records))

            self._saved = state
        except StateError as error:
            self._error = error
            raise

    def close(self) -> None:
        """Close the log and release the directory lock."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
        os.close(self._lock_fd)
        self._error = StateError(f"{self._directory} was closed")

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read_vote(self) -> _VoteRecord:
        path = self._directory / "vote"
        content = read_if_exists(path)
        if not content:
            if read_if_exists(self._directory / "log"):
                raise StateError(f"{path} is missing or empty, but a log exists; {_REMEDY}")
            return _VoteRecord(term=0, voted_for=None)

        records, end = _decode_records(path, content, position=0)
        match records:
            case [_VoteRecord() as vote] if end == len(content):
                return vote
        raise _corruption_error(path, content)

    def _read_voter_history(self) -> VoterHistory | None:
        path = self._directory / "voters"
        payload = _read_frame(path)
        if payload is None:
            return None

        try:
            history = _history_decoder.decode(payload)
            for change in history.changes:
                decode_membership(change.entry)  # raises if it is malformed
            check_membership(history.first)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, RemoteError):
            raise _unsupported_error(path, position=0) from None
        return history

    def _read_snapshot(self) -> Snapshot | None:
        path = self._directory / "snapshot"
        payload = _read_frame(path)
        if payload is None:
            return None
        try:
            return decode_snapshot(payload)
        except RemoteError:
            raise _unsupported_error(path, position=0) from None

    def _reconcile(self, snapshot: Snapshot | None, replay: "_Replay") -> PersistedLog:
        """Reconcile the snapshot and the log, which a crash may have left out of step."""
        snapshot_path = self._directory / "snapshot"
        snapshot_index = 0 if snapshot is None else snapshot.index
        if replay.start.index > snapshot_index:
            raise StateError(
                f"{snapshot_path} is missing or older than the log, which begins after entry "
                f"{replay.start.index}; {_REMEDY}"
            )

        replayed = PersistedLog(entries=replay.entries, start=replay.start, snapshot=snapshot)
        reconciled = replayed.reconciled()
        keeps_log = reconciled is replayed
        if snapshot is None or keeps_log:
            return reconciled

        if not replay.is_replaceable_by(snapshot):
            log_path = self._directory / "log"
            raise StateError(
                f"{snapshot_path}, which ends with entry {snapshot.index} of term {snapshot.term}, "
                f"conflicts with {log_path}, in which entry {replay.committed} is committed; {_REMEDY}"
            )
        return reconciled

    def _validate_term(self) -> None:
        """Raise StateError if the recovered log reaches a later term than the stored vote."""
        log = self.recovered
        last_term = log.entries[-1].term if log.entries else log.start.term
        if last_term > self._vote.term:
            vote_path = self._directory / "vote"
            log_path = self._directory / "log"
            raise StateError(f"{vote_path} is older than {log_path}; {_REMEDY}")

    def _recover_hard_state(self, replay: "_Replay") -> HardState:
        """Combine the four files into the hard state. Raises StateError if the voter history is lost or corrupt."""
        commit = replay.commit
        if self.recovered.snapshot is not None:
            commit = max(commit, self.recovered.snapshot.index)

        prepared = replay.prepared
        history = self._read_voter_history()
        if prepared is not None and history is None:
            voters_path = self._directory / "voters"
            raise StateError(f"{voters_path} is missing or empty, but the log has signatures; {_REMEDY}")

        return HardState(
            term=self._vote.term,
            voted_for=self._vote.voted_for,
            term_qc=self._vote.term_qc,
            commit=commit,
            prepared_qc=None if prepared is None else prepared.prepared_qc,
            entries=() if prepared is None else prepared.entries,
            voter_history=history,
            high_water_marks=replay.marks_record.high_water_marks,
        )

    def _save_snapshot(self, snapshot: Snapshot) -> None:
        frame = encode_frame(encode_snapshot(snapshot))
        write_atomically(self._directory / "snapshot", frame)

    def _save_vote(self, vote: _VoteRecord) -> None:
        if vote != self._vote:
            write_atomically(self._directory / "vote", _encode_records((vote,)))
            self._vote = vote

    def _rewrite(self, compaction: Compaction, hard_state: HardState) -> None:
        """Replace the log with a new file that starts after ``compaction.start``. Later saves append to it."""
        start = compaction.start
        records: list[_Record] = [_StartRecord(after=start.index, term=start.term, chain=start.chain)]
        records += [_EntryRecord(entry=entry) for entry in compaction.entries]
        records += _diff_records(saved=HardState(), state=hard_state)
        self._replace_log_file(_encode_records(records))

    def _copy_to_new_file(self, replay: "_Replay") -> None:
        """Copy the log's intact frames to a new file, and quarantine a torn tail. Later saves append to the copy."""
        if replay.torn:
            torn_path = quarantine_path(self._directory / "log")
            write_atomically(torn_path, replay.torn)
            _log.warning(
                "the last %d bytes of %s are incomplete, as after a power loss during a write; they were moved to %s",
                len(replay.torn),
                self._directory / "log",
                torn_path.name,
            )
        self._replace_log_file(replay.intact)

    def _replace_log_file(self, content: bytes) -> None:
        path = self._directory / "log"
        write_atomically(path, content)
        with state_errors("open", path):
            fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        if self._fd is not None:
            os.close(self._fd)
        self._fd = fd

    def _append(self, content: bytes) -> None:
        assert self._fd is not None  # noqa: S101 - open from __init__ until close
        with state_errors("write", self._directory / "log"):
            write_fully(self._fd, content)
            os.fdatasync(self._fd)


class _Replay:
    """The state obtained by replaying a log file, excluding a torn tail.

    Attributes:
        start: the entry after which the file starts.
        intact, torn: the bytes of the intact frames, and those of the torn tail.

    Args:
        has_snapshot: if true, the file was replaced atomically, so its first frame can't be a torn write.
    """

    def __init__(self, path: Path, *, has_snapshot: bool) -> None:
        self.start = GENESIS
        self.entries: list[Entry] = []
        self.commit: Index = 0
        self.prepared: _PreparedRecord | None = None
        self.marks_record = _HighWaterMarksRecord(high_water_marks={})
        self._intact_bytes = 0

        if has_snapshot and not path.exists():
            raise StateError(f"{path} is missing, but a snapshot exists; {_REMEDY}")
        content = read_if_exists(path) or b""
        while self._intact_bytes < len(content):
            records, end = _decode_records(path, content, self._intact_bytes)
            may_be_torn = self._intact_bytes > 0 or not has_snapshot
            if records is None and may_be_torn and is_torn(content, self._intact_bytes):
                break

            try:
                is_consistent = records is not None and self._apply_all(records)
            except RemoteError:
                raise _unsupported_error(path, self._intact_bytes) from None
            if not is_consistent:
                raise StateError(f"{path} is corrupt at byte {self._intact_bytes}; {_REMEDY}")
            self._intact_bytes = end

        self.intact = content[: self._intact_bytes]
        self.torn = content[self._intact_bytes :]

    @property
    def committed(self) -> Index:
        """The highest index that the file records as committed. Entries before its start are always committed."""
        return max(self.start.index, self.commit)

    def is_replaceable_by(self, snapshot: Snapshot) -> bool:
        """Return whether a conflicting snapshot can replace the entries without losing a committed one."""
        return snapshot.index > self.committed and snapshot.term >= self._term_at(self.committed)

    def _term_at(self, index: Index) -> Term:
        if index == self.start.index:
            return self.start.term
        return self.entries[index - self.start.index - 1].term

    def _apply_all(self, records: _Records) -> bool:
        """Apply a frame's records in order. Stop at the first inconsistent record, and then return False."""
        return all(map(self._apply, records))

    def _apply(self, record: _Record) -> bool:
        """Apply the next record. Return False if it is inconsistent with the earlier records.

        Raises RemoteError if an entry's payload is invalid for its kind.
        """
        last = self.start.index + len(self.entries)
        is_file_start = self._intact_bytes == 0 and not self.entries
        match record:
            case _StartRecord() if is_file_start and record.is_consistent:
                self.start = record.start
            case _EntryRecord() if record.entry.index == last + 1 and record.entry.term >= self._term_at(last):
                if record.entry.kind == "members":
                    decode_membership(record.entry)  # raises if it is malformed
                self.entries.append(record.entry)
            case _TruncateRecord() if self.committed < record.first <= last:
                kept = record.first - self.start.index - 1
                del self.entries[kept:]
            case _CommitRecord() if self.commit <= record.index <= last:
                self.commit = record.index
            case _PreparedRecord() if record.is_consistent and not record.leaves_gap_after(last):
                self.prepared = record
            case _HighWaterMarksRecord():
                self.marks_record = record
            case _LegacyPeerRecord():
                pass
            case _:
                return False
        return True


def _diff_records(saved: HardState, state: HardState) -> list[_Record]:
    """Return the records, other than log entries, that turn the saved hard state into the new one."""
    records: list[_Record] = []
    if state.commit != saved.commit:
        records.append(_CommitRecord(index=state.commit))
    if state.prepared_qc is not None and state.prepared_qc != saved.prepared_qc:
        records.append(_PreparedRecord(prepared_qc=state.prepared_qc, entries=state.entries))
    if state.high_water_marks != saved.high_water_marks:
        records.append(_HighWaterMarksRecord(high_water_marks=state.high_water_marks))
    return records


def _encode_records(records: Sequence[_Record]) -> bytes:
    return encode_frame(_encoder.encode(records))


def _decode_records(path: Path, content: bytes, position: int) -> tuple[_Records | None, int]:
    """Return the records and end offset of the frame at ``position``. The records are None if it is not intact.

    Raises StateError if the frame is intact but this version can't decode it.
    """
    payload, end = decode_frame(content, position)
    if payload is None:
        if has_other_version(content, position):
            raise _unsupported_error(path, position)
        return None, position

    try:
        return _decoder.decode(payload), end
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise _unsupported_error(path, position) from None


def _read_frame(path: Path) -> bytes | None:
    """Return the payload of a single-frame file, or None if the file is missing or empty.

    Raises StateError if it is corrupt.
    """
    content = read_if_exists(path)
    if not content:
        return None

    payload, end = decode_frame(content, position=0)
    if payload is None or end != len(content):
        raise _corruption_error(path, content)
    return payload


def _corruption_error(path: Path, content: bytes) -> StateError:
    if has_other_version(content, position=0):
        return _unsupported_error(path, position=0)
    return StateError(f"{path} is corrupt; {_REMEDY}")


def _unsupported_error(path: Path, position: int) -> StateError:
    return StateError(
        f"this version can't read the record at byte {position} of {path}: if a newer version of p2pfl-node ran here, "
        "reinstall that version; nothing was changed"
    )
