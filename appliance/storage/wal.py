"""The consensus write-ahead log (WAL). Whatever ``save`` stores survives a crash (Raft paper, figure 2; invariant 9).

The state consists of four files in one directory, which a single process locks (``lock``):

- ``vote``: the term, the vote, and the quorum certificate that justifies the term. They form one record because they
  must change together. Replaced atomically.
- ``voters``: the voter set and the certificate of each membership change (``VoterHistory``). Replaced atomically.
- ``snapshot``: the state after the compacted entries. Replaced atomically.
- ``log``: each save appends one frame. Its msgpack payload is a sequence of records: truncations, entries, a commit
  index, the latest prepared point, and the highest point that each member has signed. Truncation is itself a record,
  so nothing is ever overwritten. Compaction replaces the whole file atomically, and the new file's first record names
  the entry after which it starts.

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
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

import msgspec
from msgspec import Struct

from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName, Term
from appliance.raft.hard_state import HardState, VoterHistory
from appliance.raft.hash_chain import BEGINNING, unchained
from appliance.raft.membership import check_membership, membership_of
from appliance.raft.messages import End, Entry, Hash, Index, LogPoint, QuorumCertificate
from appliance.raft.snapshot import Compaction, PersistedLog, Snapshot, decode_snapshot, encode_snapshot
from appliance.storage.files import lock_folder, state_error, unreadable_name, write_atomically, write_fully

_HEADER = struct.Struct("<4sII")
_MAGIC = b"P2L1"
_FAMILY = _MAGIC[:3]


def frame(payload: bytes) -> bytes:
    """Prefix a payload with its frame header."""
    return _HEADER.pack(_MAGIC, len(payload), _checksum(payload)) + payload


def parse(content: bytes, position: int) -> tuple[bytes | None, int]:
    """Return the payload and end offset of the frame at ``position``. The payload is None if it is not intact."""
    start = position + _HEADER.size
    if start > len(content):
        return None, position
    magic, length, checksum = _HEADER.unpack_from(content, position)
    payload = content[start : start + length]
    if magic != _MAGIC or len(payload) < length or _checksum(payload) != checksum:
        return None, position
    return payload, start + length


def is_of_another_version(content: bytes, position: int) -> bool:
    """Return whether the frame at ``position`` has a different format version than this code can read."""
    magic = content[position : position + len(_MAGIC)]
    return magic != _MAGIC and magic.startswith(_FAMILY) and magic[len(_FAMILY) :].isdigit()


def is_torn(content: bytes, position: int) -> bool:
    """Return whether the bytes from ``position`` on can be a torn write, as opposed to corruption.

    A torn write is never followed by an intact frame.
    """
    following = content.find(_MAGIC, position + 1)
    while following >= 0:
        if parse(content, following)[0] is not None:
            return False
        following = content.find(_MAGIC, following + 1)
    return True


def _checksum(payload: bytes) -> int:
    return zlib.crc32(payload, zlib.crc32(struct.pack("<I", len(payload))))


class _Written(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    pass


class _Vote(_Written, frozen=True, tag="vote"):
    term: Term
    voted_for: NodeName | None
    risen: QuorumCertificate | None = None
    """The quorum certificate that justifies the term."""


class _Begins(_Written, frozen=True, tag="begins"):
    after: Index
    term: Term
    chain: Hash = b""
    """The chain hash. Empty in records written by version 0.1."""

    @property
    def start(self) -> LogPoint:
        return LogPoint(self.term, self.after, self.chain) if self.chain else unchained((self.term, self.after))


class _Appended(_Written, frozen=True, tag="entry"):
    entry: Entry


class _Truncated(_Written, frozen=True, tag="truncate"):
    first: Index


class _Committed(_Written, frozen=True, tag="commit"):
    index: Index


class _Proven(_Written, frozen=True, tag="proven"):
    """The latest prepared point and the entries that lead to it; see ``HardState``."""

    proof: QuorumCertificate
    entries: tuple[Entry, ...]

    @property
    def leads_to_mark(self) -> bool:
        """Whether the entries are contiguous and end at the prepared point. Empty if it was already committed."""
        mark = self.proof.claim.mark
        first = mark.index - len(self.entries) + 1
        follow = [entry.index for entry in self.entries] == list(range(first, mark.index + 1))
        return follow and (not self.entries or self.entries[-1].term == mark.term)


class _Signed(_Written, frozen=True, tag="signed"):
    """The highest prepared point that each member has signed; see ``HardState``."""

    signed: dict[NodeName, End]


class _Remembered(_Written, frozen=True, tag="remembered"):
    """A legacy record of version 0.1 about other nodes' logs. Ignored, because it is not backed by signatures."""

    held: dict[NodeName, End]
    lacks: End


_Record = _Vote | _Begins | _Appended | _Truncated | _Committed | _Proven | _Signed | _Remembered
_Records = tuple[_Record, ...]
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[_Records] = msgspec.msgpack.Decoder(_Records)
_roll_decoder = msgspec.msgpack.Decoder(VoterHistory)
_log = logging.getLogger(__name__)
_MEND = (
    "don't restore an old copy: remove this node from the cluster (p2pfl-node member remove, on another one), empty "
    "its state directory, set cluster.join = true, start it, and add it again (p2pfl-node member add) "
    '(docs/operate.md, "Replace a disk or a damaged state folder")'
)


class ConsensusLog:
    """The durable consensus state in one directory. It does blocking I/O, so don't call it on the event loop.

    Attributes:
        hard_state, recovered: the hard state and the log that were found on opening. Later saves do not update them.

    Raises StateError if the directory is inaccessible, locked by another process, or corrupt.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._failed: StateError | None = None
        self._handle: int | None = None
        self._lock = lock_folder(folder)
        try:
            self._vote = self._read_vote()
            snapshot = self._read_snapshot()
            found = _Replay(folder / "log", replaced=snapshot is not None)
            self.kept = self._reconciled(snapshot, found)
            last_term = self.kept.entries[-1].term if self.kept.entries else self.kept.start.term
            if last_term > self._vote.term:
                raise StateError(f"{folder / 'vote'} is older than {folder / 'log'}; {_MEND}")
            commit = max(found.commit, 0 if self.kept.snapshot is None else self.kept.snapshot.index)
            proof, entries = (None, ()) if found.proven is None else (found.proven.proof, found.proven.entries)
            roll = self._read_roll()
            if proof is not None and roll is None:
                raise StateError(f"{folder / 'voters'} is missing or empty, but the log has signatures; {_MEND}")
            self._saved = self.hard_state = HardState(
                self._vote.term,
                self._vote.voted_for,
                self._vote.risen,
                commit,
                proof,
                entries,
                roll,
                found.signed.signed,
            )
            if self.kept.start != found.start:
                assert self.kept.snapshot is not None  # noqa: S101 - only a snapshot replaces a log
                self._rewrite(Compaction(self.kept.snapshot, self.kept.start, ()), self.hard_state)
            else:
                self._write_anew(found)
        except BaseException:
            os.close(self._lock)
            raise

    def save(
        self,
        hard_state: HardState | None,
        compaction: Compaction | None,
        truncate_from: Index | None,
        entries: Sequence[Entry],
    ) -> None:
        """Persist the changes of a ``Ready`` in order. They are durable when this returns.

        Raises StateError on an I/O error. The state of the file's tail is then unknown, so every later save raises the
        same error until the log is reopened.
        """
        if self._failed is not None:
            raise self._failed
        try:
            if hard_state is not None:
                self._save_vote(_Vote(hard_state.term, hard_state.voted_for, hard_state.risen))
                if hard_state.roll != self._saved.roll:
                    write_atomically(self._folder / "voters", frame(_encoder.encode(hard_state.roll)))
            if compaction is not None:
                write_atomically(self._folder / "snapshot", frame(encode_snapshot(compaction.snapshot)))
                self._rewrite(compaction, hard_state or self._saved)
            else:
                records: list[_Record] = [] if truncate_from is None else [_Truncated(truncate_from)]
                records += [_Appended(entry) for entry in entries]
                records += _changes(self._saved, hard_state or self._saved)
                if records:
                    self._append(_frame(tuple(records)))
            self._saved = hard_state or self._saved
        except StateError as error:
            self._failed = error
            raise

    def close(self) -> None:
        """Close the log and release the directory lock."""
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None
        os.close(self._lock)
        self._failed = StateError(f"{self._folder} was closed")

    def __enter__(self) -> "ConsensusLog":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _read_vote(self) -> _Vote:
        path = self._folder / "vote"
        content = _read(path)
        if not content:
            if _read(self._folder / "log"):
                raise StateError(f"{path} is missing or empty, but a log exists; {_MEND}")
            return _Vote(0, None)
        match _parse(path, content, 0):
            case (_Vote() as vote,), end if end == len(content):
                return vote
        raise _damaged(path, content)

    def _read_roll(self) -> VoterHistory | None:
        path = self._folder / "voters"
        payload = _read_frame(path)
        if payload is None:
            return None
        try:
            roll = _roll_decoder.decode(payload)
            for change in roll.changes:
                membership_of(change.entry)
            check_membership(roll.first)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, RemoteError):
            raise _unreadable(path, 0) from None
        return roll

    def _read_snapshot(self) -> Snapshot | None:
        path = self._folder / "snapshot"
        payload = _read_frame(path)
        if payload is None:
            return None
        try:
            return decode_snapshot(payload)
        except RemoteError:
            raise _unreadable(path, 0) from None

    def _reconciled(self, snapshot: Snapshot | None, found: "_Replay") -> PersistedLog:
        """Reconcile the snapshot and the log, which a crash may have left out of step."""
        if found.start.index > (0 if snapshot is None else snapshot.index):
            raise StateError(
                f"{self._folder / 'snapshot'} is missing or older than the log, which begins after entry "
                f"{found.start.index}; {_MEND}"
            )
        whole = PersistedLog(found.entries, found.start, snapshot)
        kept = whole.reconciled()
        if snapshot is not None and kept is not whole and not found.can_give_way_to(snapshot):
            raise StateError(
                f"{self._folder / 'snapshot'}, which ends with entry {snapshot.index} of term {snapshot.term}, "
                f"conflicts with {self._folder / 'log'}, in which entry {found.committed} is committed; {_MEND}"
            )
        return kept

    def _save_vote(self, vote: _Vote) -> None:
        if vote != self._vote:
            write_atomically(self._folder / "vote", _frame((vote,)))
            self._vote = vote

    def _rewrite(self, compaction: Compaction, hard_state: HardState) -> None:
        """Replace the log with a new file that starts after ``compaction.start``. Later saves append to it."""
        start = compaction.start
        records: list[_Record] = [_Begins(start.index, start.term, start.chain)]
        records += [_Appended(entry) for entry in compaction.entries]
        self._replace(_frame((*records, *_changes(HardState(), hard_state))))

    def _write_anew(self, found: "_Replay") -> None:
        """Copy the log's intact frames to a new file, and quarantine a torn tail. Later saves append to the copy."""
        if found.torn:
            aside = unreadable_name(self._folder / "log")
            write_atomically(aside, found.torn)
            _log.warning(
                "the last %d bytes of %s are incomplete, as after a power loss during a write; they were moved to %s",
                len(found.torn),
                self._folder / "log",
                aside.name,
            )
        self._replace(found.whole)

    def _replace(self, content: bytes) -> None:
        path = self._folder / "log"
        write_atomically(path, content)
        try:
            handle = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        except OSError as error:
            raise state_error("open", path, error) from error
        if self._handle is not None:
            os.close(self._handle)
        self._handle = handle

    def _append(self, content: bytes) -> None:
        assert self._handle is not None  # noqa: S101 - open from __init__ until close
        try:
            write_fully(self._handle, content)
            os.fdatasync(self._handle)
        except OSError as error:
            raise state_error("write", self._folder / "log", error) from error


class _Replay:
    """The state obtained by replaying a log file, excluding a torn tail.

    Attributes:
        start: the entry after which the file starts.
        intact, torn: the bytes of the intact frames, and those of the torn tail.

    Args:
        has_snapshot: if true, the file was replaced atomically, so its first frame can't be a torn write.
    """

    def __init__(self, path: Path, *, replaced: bool) -> None:
        self.start = BEGINNING
        self.entries: list[Entry] = []
        self.commit: Index = 0
        self.proven: _Proven | None = None
        self.signed = _Signed({})
        self._length = 0
        if replaced and not path.exists():
            raise StateError(f"{path} is missing, but a snapshot exists; {_MEND}")
        content = _read(path)
        while self._length < len(content):
            records, end = _parse(path, content, self._length)
            may_be_torn = self._length > 0 or not replaced
            if records is None and may_be_torn and is_torn(content, self._length):
                break
            try:
                if records is None or not all(map(self._take, records)):
                    raise StateError(f"{path} is corrupt at byte {self._length}; {_MEND}")
            except RemoteError:
                raise _unreadable(path, self._length) from None
            self._length = end
        self.whole, self.torn = content[: self._length], content[self._length :]

    @property
    def committed(self) -> Index:
        """The highest index that the file records as committed. Entries before its start are always committed."""
        return max(self.start.index, self.commit)

    def can_give_way_to(self, snapshot: Snapshot) -> bool:
        """Return whether a conflicting snapshot can replace the entries without losing a committed one."""
        return snapshot.index > self.committed and snapshot.term >= self._term_at(self.committed)

    def _term_at(self, index: Index) -> Term:
        start = self.start.index
        return self.start.term if index == start else self.entries[index - start - 1].term

    def _take(self, record: _Record) -> bool:
        """Apply the next record. Return False if it is inconsistent with the earlier records.

        Raises RemoteError if an entry's payload is invalid for its kind.
        """
        last = self.start.index + len(self.entries)
        match record:
            case _Begins() if self._length == 0 and not self.entries and (record.after == 0) == (record.term == 0):
                self.start = record.start
            case _Appended() if record.entry.index == last + 1 and record.entry.term >= self._term_at(last):
                if record.entry.kind == "members":
                    membership_of(record.entry)
                self.entries.append(record.entry)
            case _Truncated() if self.committed < record.first <= last:
                del self.entries[record.first - self.start.index - 1 :]
            case _Committed() if self.commit <= record.index <= last:
                self.commit = record.index
            case _Proven() if record.leads_to_mark and (not record.entries or record.entries[0].index <= last + 1):
                self.proven = record
            case _Signed():
                self.signed = record
            case _Remembered():
                pass
            case _:
                return False
        return True


def _changes(saved: HardState, state: HardState) -> list[_Record]:
    """Return the records, other than log entries, that turn the saved hard state into the new one."""
    records: list[_Record] = [_Committed(state.commit)] if state.commit != saved.commit else []
    if state.proof is not None and state.proof != saved.proof:
        records.append(_Proven(state.proof, state.entries))
    if state.signed != saved.signed:
        records.append(_Signed(state.signed))
    return records


def _frame(records: _Records) -> bytes:
    return frame(_encoder.encode(records))


def _parse(path: Path, content: bytes, position: int) -> tuple[_Records | None, int]:
    """Return the records and end offset of the frame at ``position``. The records are None if it is not intact.

    Raises StateError if the frame is intact but this version can't decode it.
    """
    payload, end = parse(content, position)
    if payload is None:
        if is_of_another_version(content, position):
            raise _unreadable(path, position)
        return None, position
    try:
        return _decoder.decode(payload), end
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise _unreadable(path, position) from None


def _read_frame(path: Path) -> bytes | None:
    """Return the payload of a single-frame file, or None if the file is missing or empty.

    Raises StateError if it is corrupt.
    """
    content = _read(path)
    if not content:
        return None
    payload, end = parse(content, 0)
    if payload is None or end != len(content):
        raise _damaged(path, content)
    return payload


def _damaged(path: Path, content: bytes) -> StateError:
    if is_of_another_version(content, 0):
        return _unreadable(path, 0)
    return StateError(f"{path} is corrupt; {_MEND}")


def _unreadable(path: Path, position: int) -> StateError:
    return StateError(
        f"this version can't read the record at byte {position} of {path}: if a newer version of p2pfl-node ran here, "
        "reinstall that version; nothing was changed"
    )


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise state_error("read", path, error) from error
