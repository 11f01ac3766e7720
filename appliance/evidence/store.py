"""Append-only store of audit evidence: the committed log entries that concern studies, with their commit certificates.

The entries are copied here because the consensus log is compacted. No node depends on this file to operate: if a crash
destroys its tail, the log delivers those entries again.
"""

import contextlib
import logging
import os
import threading
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, TypeGuard

import msgspec

from appliance.common.ids import StudyName, Version
from appliance.common.model_metadata import GlobalModel
from appliance.protocol.log_entries import EntryPayload, decode_entry_payload
from appliance.protocol.operator_requests import SetApproval, SignedRequest, StartStudy, decode_site_request
from appliance.raft.hard_state import VoterHistory
from appliance.raft.messages import Entry, Index, QuorumCertificate, Record
from appliance.raft.ready import CertifiedEntries
from appliance.rounds.lineage import MAX_ENTRIES
from appliance.storage import wal
from appliance.storage.files import quarantine, read_if_exists, state_error, write_atomically, write_fully

TRIM_AFTER = MAX_ENTRIES
"""The number of frames appended between two trims of the file. A trim removes the oldest model versions."""

_log = logging.getLogger(__name__)


class _Frame(Record, frozen=True):
    """One frame of the file. The field names are part of the format.

    Attributes:
        roll: the history of voter sets, which says who may sign ``stretch``. None if unchanged since the last one.
        stretch: consecutive committed log entries, with their commit certificate.
        contradiction: a proof of equivocation: two conflicting quorum certificates.
    """

    roll: VoterHistory | None = None
    stretch: CertifiedEntries | None = None
    contradiction: tuple[QuorumCertificate, QuorumCertificate] | None = None


class StoredEvidence(NamedTuple):
    """The contents of an evidence store, oldest first.

    Attributes:
        segments: certified entries, each with the voter history that identifies its eligible signers.
        equivocations: pairs of conflicting quorum certificates. A node that signed both is Byzantine, or ran on an old
            copy of its state.
    """

    segments: list[tuple[VoterHistory, CertifiedEntries]]
    equivocations: list[tuple[QuorumCertificate, QuorumCertificate]]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Frame)


def decode_audited_entry(entry: Entry) -> EntryPayload | None:
    """Decode an entry's payload. Return None if it is irrelevant to the audit of a study."""
    payload = decode_entry_payload(entry.data) if entry.kind == "data" else None
    if isinstance(payload, SignedRequest):
        return payload if isinstance(decode_site_request(payload).change, StartStudy | SetApproval) else None
    return payload if isinstance(payload, GlobalModel) else None


class EvidenceStore:
    """An append-only, thread-safe file of audit evidence. Raises StateError on I/O errors."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._queue: deque[tuple[CertifiedEntries, VoterHistory] | tuple[QuorumCertificate, QuorumCertificate]] = (
            deque()
        )
        self._history: VoterHistory | None = None
        self._last_index: Index = 0
        self._frame_count = 0
        content = read_if_exists(path) or b""
        end = 0
        for frame, frame_end in _parse(content):
            if frame.stretch is not None:
                self._history, self._last_index = frame.roll or self._history, frame.stretch.proof.claim.mark.index
            self._frame_count, end = self._frame_count + 1, frame_end
        if end < len(content):
            self._truncate_tail(content, end)
        self._trim_at = max(self._frame_count, TRIM_AFTER) + TRIM_AFTER

    def _truncate_tail(self, content: bytes, end: int) -> None:
        """Truncate the unreadable tail. Unless it is just a torn write, quarantine the whole file first."""
        if wal.has_other_version(content, end) or not wal.is_torn(content, end):
            quarantined = quarantine(self._path).name
            _log.warning(
                "%s is unreadable from byte %d; the whole file is preserved as %s", self._path, end, quarantined
            )
        write_atomically(self._path, content[:end])

    def add(self, certified: CertifiedEntries, history: VoterHistory) -> None:
        """Queue committed entries for ``flush``, which stores them if they are new and concern a study."""
        self._queue.append((certified, history))

    def add_equivocation(self, first: QuorumCertificate, second: QuorumCertificate) -> None:
        """Queue two conflicting quorum certificates for ``flush``."""
        self._queue.append((first, second))

    def flush(self) -> None:
        """Write the queued items in order. Raises StateError; the next call retries."""
        with self._lock:
            while self._queue:
                match self._queue[0]:
                    case CertifiedEntries() as certified, VoterHistory() as history:
                        self._write_entries(certified, history)
                    case QuorumCertificate() as first, QuorumCertificate() as second:
                        self._append(wal.encode_frame(_encoder.encode(_Frame(contradiction=(first, second)))))
                self._queue.popleft()

    def _write_entries(self, certified: CertifiedEntries, history: VoterHistory) -> None:
        new_entries = certified.after(self._last_index)
        if new_entries is None or not any(map(decode_audited_entry, new_entries.entries)):
            return
        self._append(
            wal.encode_frame(_encoder.encode(_Frame(None if history == self._history else history, new_entries)))
        )
        self._history, self._last_index = history, new_entries.proof.claim.mark.index
        self._frame_count += 1
        if self._frame_count >= self._trim_at:
            self._trim()

    def _append(self, content: bytes) -> None:
        try:
            fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                size = os.fstat(fd).st_size
                try:
                    write_fully(fd, content)
                except OSError:
                    with contextlib.suppress(OSError):
                        os.ftruncate(fd, size)  # otherwise later frames would be unreadable
                    raise
            finally:
                os.close(fd)
        except OSError as error:
            raise state_error("write", self._path, error) from error

    def read(self) -> StoredEvidence:
        """Return the contents of the file. Raises StateError."""
        stored = StoredEvidence([], [])
        history: VoterHistory | None = None
        for frame, _ in _parse(read_if_exists(self._path) or b""):
            history = frame.roll or history
            if frame.contradiction is not None:
                stored.equivocations.append(frame.contradiction)
            if frame.stretch is not None and history is not None:
                stored.segments.append((history, frame.stretch))
        return stored

    def _trim(self) -> None:
        """Rewrite the file without the model versions that are so old that their study's lineage has dropped them."""
        stored = self.read()
        newest: dict[StudyName, Version] = {}
        for _, certified in stored.segments:
            newest |= {
                model.study: model.version
                for model in map(decode_audited_entry, certified.entries)
                if _is_version(model)
            }
        frames = [wal.encode_frame(_encoder.encode(_Frame(contradiction=pair))) for pair in stored.equivocations]
        previous: VoterHistory | None = None
        for history, certified in stored.segments:
            payloads = [each for each in map(decode_audited_entry, certified.entries) if each is not None]
            if all(_is_version(each) and each.version < newest[each.study] - MAX_ENTRIES for each in payloads):
                continue
            frames.append(
                wal.encode_frame(_encoder.encode(_Frame(None if history == previous else history, certified)))
            )
            previous = history
        write_atomically(self._path, frames)
        self._frame_count, self._trim_at = len(frames), len(frames) + TRIM_AFTER


def _is_version(payload: EntryPayload | None) -> TypeGuard[GlobalModel]:
    return isinstance(payload, GlobalModel)


def _parse(content: bytes) -> Iterator[tuple[_Frame, int]]:
    """Yield each frame and its end offset, stopping at the first unreadable frame."""
    payload, end = wal.decode_frame(content, 0)
    while payload is not None:
        try:
            frame = _decoder.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return
        yield frame, end
        payload, end = wal.decode_frame(content, end)
