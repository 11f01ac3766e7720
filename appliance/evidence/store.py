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
from appliance.protocol.log_entries import Said, read_entry
from appliance.protocol.requests import SetApproval, SignedRequest, StartStudy, read_demand
from appliance.raft.hard_state import VoterHistory
from appliance.raft.messages import Entry, Index, QuorumCertificate, Record
from appliance.raft.ready import CertifiedEntries
from appliance.rounds.lineage import MOST
from appliance.storage import wal
from appliance.storage.files import read_if_there, set_aside, state_error, write_atomically, write_fully

TRIM_AFTER = MOST
"""Number of appended frames after which the oldest versions are removed."""

_log = logging.getLogger(__name__)


class _Kept(Record, frozen=True):
    """One frame of the file. The field names are part of the format.

    Attributes:
        roll: the voter history, if it has changed since the previous frame.
        stretch: committed entries with their commit certificate.
        contradiction: a proof of equivocation.
    """

    roll: VoterHistory | None = None
    stretch: CertifiedEntries | None = None
    contradiction: tuple[QuorumCertificate, QuorumCertificate] | None = None


class Found(NamedTuple):
    """The contents of an evidence store, oldest first.

    Attributes:
        segments: certified entries, each with the voter history that identifies its eligible signers.
        equivocations: pairs of conflicting quorum certificates. A node that signed both is Byzantine, or ran on an old
            copy of its state.
    """

    stretches: list[tuple[VoterHistory, CertifiedEntries]]
    contradictions: list[tuple[QuorumCertificate, QuorumCertificate]]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Kept)


def said(entry: Entry) -> Said | None:
    """Decode an entry's payload. Return None if it is irrelevant to the audit of a study."""
    found = read_entry(entry.data) if entry.kind == "data" else None
    if isinstance(found, SignedRequest):
        return found if isinstance(read_demand(found).change, StartStudy | SetApproval) else None
    return found if isinstance(found, GlobalModel) else None


class EvidenceStore:
    """An append-only, thread-safe file of audit evidence. Raises StateError on I/O errors."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._waiting: deque[tuple[CertifiedEntries, VoterHistory] | tuple[QuorumCertificate, QuorumCertificate]] = (
            deque()
        )
        self._roll: VoterHistory | None = None
        self._last: Index = 0
        self._frames = 0
        content = read_if_there(path) or b""
        end = 0
        for kept, after in _parse(content):
            if kept.stretch is not None:
                self._roll, self._last = kept.roll or self._roll, kept.stretch.proof.claim.mark.index
            self._frames, end = self._frames + 1, after
        if end < len(content):
            self._mend(content, end)
        self._trim_at = max(self._frames, TRIM_AFTER) + TRIM_AFTER

    def _mend(self, content: bytes, end: int) -> None:
        """Truncate the unreadable tail. Unless it is just a torn write, quarantine the whole file first."""
        if wal.is_of_another_version(content, end) or not wal.is_torn(content, end):
            kept = set_aside(self._path).name
            _log.warning("%s is unreadable from byte %d; the whole file is preserved as %s", self._path, end, kept)
        write_atomically(self._path, content[:end])

    def add(self, stretch: CertifiedEntries, roll: VoterHistory) -> None:
        """Queue committed entries for ``flush``, which stores them if they are new and concern a study."""
        self._waiting.append((stretch, roll))

    def accuse(self, first: QuorumCertificate, second: QuorumCertificate) -> None:
        """Queue two conflicting quorum certificates for ``flush``."""
        self._waiting.append((first, second))

    def write(self) -> None:
        """Write the queued items in order. Raises StateError; the next call retries."""
        with self._lock:
            while self._waiting:
                match self._waiting[0]:
                    case CertifiedEntries() as stretch, VoterHistory() as roll:
                        self._write_stretch(stretch, roll)
                    case QuorumCertificate() as first, QuorumCertificate() as second:
                        self._append(wal.frame(_encoder.encode(_Kept(contradiction=(first, second)))))
                self._waiting.popleft()

    def _write_stretch(self, stretch: CertifiedEntries, roll: VoterHistory) -> None:
        news = stretch.after(self._last)
        if news is None or not any(map(said, news.entries)):
            return
        self._append(wal.frame(_encoder.encode(_Kept(None if roll == self._roll else roll, news))))
        self._roll, self._last = roll, news.proof.claim.mark.index
        self._frames += 1
        if self._frames >= self._trim_at:
            self._trim()

    def _append(self, content: bytes) -> None:
        try:
            handle = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                size = os.fstat(handle).st_size
                try:
                    write_fully(handle, content)
                except OSError:
                    with contextlib.suppress(OSError):
                        os.ftruncate(handle, size)  # otherwise later frames would be unreadable
                    raise
            finally:
                os.close(handle)
        except OSError as error:
            raise state_error("write", self._path, error) from error

    def read(self) -> Found:
        """Return the contents of the file. Raises StateError."""
        found = Found([], [])
        roll: VoterHistory | None = None
        for kept, _ in _parse(read_if_there(self._path) or b""):
            roll = kept.roll or roll
            if kept.contradiction is not None:
                found.contradictions.append(kept.contradiction)
            if kept.stretch is not None and roll is not None:
                found.stretches.append((roll, kept.stretch))
        return found

    def _trim(self) -> None:
        """Remove versions that are too old to be retained in their study's lineage."""
        everything = self.read()
        newest: dict[StudyName, Version] = {}
        for _, stretch in everything.stretches:
            newest |= {model.study: model.version for model in map(said, stretch.entries) if _is_version(model)}
        kept = [wal.frame(_encoder.encode(_Kept(contradiction=pair))) for pair in everything.contradictions]
        former: VoterHistory | None = None
        for roll, stretch in everything.stretches:
            about = [each for each in map(said, stretch.entries) if each is not None]
            if all(_is_version(each) and each.version < newest[each.study] - MOST for each in about):
                continue
            kept.append(wal.frame(_encoder.encode(_Kept(None if roll == former else roll, stretch))))
            former = roll
        write_atomically(self._path, kept)
        self._frames, self._trim_at = len(kept), len(kept) + TRIM_AFTER


def _is_version(found: Said | None) -> TypeGuard[GlobalModel]:
    return isinstance(found, GlobalModel)


def _parse(content: bytes) -> Iterator[tuple[_Kept, int]]:
    """Yield each frame and its end offset, stopping at the first unreadable frame."""
    payload, end = wal.parse(content, 0)
    while payload is not None:
        try:
            kept = _decoder.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return
        yield kept, end
        payload, end = wal.parse(content, end)
