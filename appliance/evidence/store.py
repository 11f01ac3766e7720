"""Append-only store of audit evidence: committed entries about studies and members, with their commit certificates.

The entries are copied here because the consensus log is compacted. No node depends on this file to operate: if a crash
destroys its tail, the log delivers those entries again. A study's entries stay until it is deleted, so the file is
never read into memory as a whole.
"""

import contextlib
import logging
import mmap
import os
import threading
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple, cast

import msgspec

from appliance.cluster.consensus import wal
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.messages import Entry, Index, QuorumCertificate, Record
from appliance.cluster.raft.ready import CertifiedEntries
from appliance.common.errors import StateError
from appliance.common.ids import NodeName, StudyName
from appliance.evidence.certificates import CertificateArchive
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import (
    AcceptAnchors,
    AddMember,
    AdmitMember,
    AmendStudy,
    BeginTraining,
    Demote,
    Promote,
    RemoveMember,
    ReportData,
    SetAmendment,
    SetApproval,
    SetStudyState,
    SignedRequest,
    SiteRequest,
    StartStudy,
    UpdateMember,
    decode_site_request,
)
from appliance.system.files import quarantine, require_space, state_errors, write_atomically, write_fully

MIN_TRIM_BYTES = 2**20
TRIM_FRACTION = 0.25
"""Deleted studies are trimmed once they take up this fraction of the file, and at least ``MIN_TRIM_BYTES``."""
_COPY_BYTES = 2**20
_MEMBERSHIP_REQUESTS = (AddMember, AdmitMember, RemoveMember, UpdateMember, Promote, Demote, AcceptAnchors)

Start = tuple[NodeName, float]
"""The site that started a study, and the Unix time. They distinguish it from a deleted study of the same name."""

_log = logging.getLogger(__name__)


class _Frame(Record, frozen=True):
    """One frame of the file. The order and the types of the fields are part of the format.

    Attributes:
        voter_history: the voter sets that may sign ``certified``. None if the history has not changed.
        certified: consecutive committed log entries, with their commit certificate.
        equivocation: two conflicting quorum certificates.
    """

    voter_history: VoterHistory | None = None
    certified: CertifiedEntries | None = None
    equivocation: tuple[QuorumCertificate, QuorumCertificate] | None = None


class AuditedEntry(NamedTuple):
    """A log entry that an audit needs.

    Attributes:
        study: the study that the entry is about; None for a membership, and for a request to change the membership.
        payload: the decoded model or request; None for a membership.
        at: the Unix time that the leader gave a request; 0 for any other entry.
    """

    study: StudyName | None
    payload: GlobalModel | SiteRequest | None
    at: float = 0.0


class StoredEvidence(NamedTuple):
    """The contents of an evidence store, oldest first.

    Attributes:
        records: certified entries, each with the voter history that identifies its eligible signers; and pairs of
            conflicting quorum certificates. They are read from the file on demand.
        starts: the log index of the request that started each study, including deleted ones.
        certificates: see ``CertificateArchive``.
    """

    records: Iterator[tuple[VoterHistory, CertifiedEntries] | tuple[QuorumCertificate, QuorumCertificate]]
    starts: Mapping[tuple[StudyName, Start], Index]
    certificates: Mapping[bytes, bool]


class _Queued(NamedTuple):
    frame: _Frame
    studies: Mapping[StudyName, Start] | None = None
    certificates: Sequence[bytes] = ()


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Frame)


def decode_audited_entry(entry: Entry) -> AuditedEntry | None:
    """Decode an entry. Return None if it is irrelevant to an audit."""
    if entry.kind == "members":
        return AuditedEntry(study=None, payload=None)
    if entry.kind != "data":
        return None

    payload = decode_entry_payload(entry.data)
    if isinstance(payload, GlobalModel):
        return AuditedEntry(study=payload.study, payload=payload)
    if not isinstance(payload, SignedRequest):
        return None

    request = decode_site_request(payload)
    match request.change:
        case StartStudy(study) | AmendStudy(study):
            return AuditedEntry(study=study.name, payload=request, at=payload.at)
        case SetApproval(name) | ReportData(name) | SetAmendment(name) | BeginTraining(name):
            return AuditedEntry(study=name, payload=request, at=payload.at)
        case SetStudyState(name, differing=differing) if differing:
            return AuditedEntry(study=name, payload=request, at=payload.at)

    if isinstance(request.change, _MEMBERSHIP_REQUESTS):
        return AuditedEntry(study=None, payload=request, at=payload.at)
    return None


def _audited_entries(frame: _Frame) -> dict[Index, AuditedEntry]:
    if frame.certified is None:
        return {}

    entries = {}
    for entry in frame.certified.entries:
        audited = decode_audited_entry(entry)
        if audited is not None:
            entries[entry.index] = audited
    return entries


class _Summary:
    """What the store needs to know of its file in order to append to it, and to decide when to trim it."""

    def __init__(self) -> None:
        self.size = 0
        self.history: VoterHistory | None = None
        self.last_index: Index = 0
        self.starts: dict[tuple[StudyName, Start], Index] = {}
        self._study_bytes: Counter[StudyName] = Counter()
        self._bytes_before_start: dict[tuple[StudyName, Start], int] = {}

    def add(self, frame: _Frame, size: int) -> None:
        """Account for the file's next frame, which takes ``size`` bytes."""
        self.size += size
        if frame.certified is None:
            return

        if frame.voter_history is not None:
            self.history = frame.voter_history
        self.last_index = frame.certified.commit_qc.vote.point.index

        entries = _audited_entries(frame)
        for index, (study, payload, at) in entries.items():
            if study is None:
                continue
            if isinstance(payload, SiteRequest) and isinstance(payload.change, StartStudy):
                start = (payload.by, at)
                self.starts.setdefault((study, start), index)
                self._bytes_before_start.setdefault((study, start), self._study_bytes[study])

        # A frame counts for a study only if the frame has nothing else that an audit needs.
        studies = {entry.study for entry in entries.values()}
        if frame.voter_history is None and len(studies) == 1:
            (only_study,) = studies
            if only_study is not None:
                self._study_bytes[only_study] += size

    def deleted_bytes(self, studies: Mapping[StudyName, Start]) -> int:
        """Return a lower bound on the size of the frames for which ``is_needed`` is false."""
        deleted = 0
        for name, size in self._study_bytes.items():
            if name in studies:  # the frames before the study's start belong to deleted studies of the same name
                deleted += self._bytes_before_start.get((name, studies[name]), 0)
            else:
                deleted += size
        return deleted

    def is_needed(self, frame: _Frame, studies: Mapping[StudyName, Start]) -> bool:
        """Return whether a frame concerns the members, or one of these studies."""
        if frame.voter_history is not None or frame.certified is None:  # a voter history, or a proof of equivocation
            return True

        for index, entry in _audited_entries(frame).items():
            if entry.study is None:
                return True
            if entry.study in studies:
                start = studies[entry.study]
                start_index = self.starts.get((entry.study, start), 0)
                if index >= start_index:
                    return True
        return False


class EvidenceStore:
    """An append-only, thread-safe file of audit evidence. Raises StateError on I/O errors.

    Only ``flush`` and ``read`` access the disk. The first call scans the whole file.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._queue: deque[_Queued] = deque()
        self._loaded: tuple[_Summary, CertificateArchive] | None = None

    def add(
        self,
        certified: CertifiedEntries,
        history: VoterHistory,
        studies: Mapping[StudyName, Start] | None = None,
        certificates: Sequence[bytes] = (),
    ) -> None:
        """Queue committed entries for ``flush``, which stores them if they are new and an audit needs them.

        Args:
            studies: all studies that exist after these entries. The evidence of other studies may be discarded.
                With None, nothing is discarded.
            certificates: the shared CAs, and the node certificates that verify the signatures (DER).
        """
        frame = _Frame(voter_history=history, certified=certified)
        self._queue.append(_Queued(frame=frame, studies=studies, certificates=certificates))

    def add_equivocation(self, first: QuorumCertificate, second: QuorumCertificate) -> None:
        """Queue two conflicting quorum certificates for ``flush``."""
        frame = _Frame(equivocation=(first, second))
        self._queue.append(_Queued(frame=frame))

    def flush(self) -> None:
        """Write the queued items in order, or leave them to the thread that is doing so. The next call retries."""
        # Waiting for a scan or a trim would occupy all threads of the node's pool.
        while self._queue and self._lock.acquire(blocking=False):
            try:
                self._write_queue()
            finally:
                self._lock.release()

    @contextlib.contextmanager
    def read(self) -> Iterator[StoredEvidence]:
        """Open the contents, including what is queued. Later appends and trims do not affect them."""
        with contextlib.ExitStack() as stack:
            with self._lock:
                with contextlib.suppress(StateError):  # a full disk must not prevent an export
                    self._write_queue()

                summary, archive = self._load()
                frames: Iterator[tuple[_Frame, int]] = iter(())
                if summary.size:
                    stream = stack.enter_context(self._open())
                    frames = _parse(stream, summary.size)
                stored = StoredEvidence(
                    records=self._records(frames, summary.size),
                    starts=dict(summary.starts),
                    certificates=archive.certificates,
                )

            with contextlib.suppress(StateError):
                self.flush()  # writes what other threads queued while this thread held the lock
            yield stored

    def _records(
        self, frames: Iterator[tuple[_Frame, int]], size: int
    ) -> Iterator[tuple[VoterHistory, CertifiedEntries] | tuple[QuorumCertificate, QuorumCertificate]]:
        history: VoterHistory | None = None
        for frame in self._checked_frames(frames, size):
            if frame.voter_history is not None:
                history = frame.voter_history
            if frame.equivocation is not None:
                yield frame.equivocation
            if frame.certified is not None and history is not None:
                yield history, frame.certified

    def _checked_frames(self, frames: Iterator[tuple[_Frame, int]], size: int) -> Iterator[_Frame]:
        """Yield the frames, and raise StateError if the file has been damaged since it was scanned."""
        end = 0
        for frame, frame_end in frames:
            end = frame_end
            yield frame

        if end < size:
            raise StateError(
                f"{self._path} is damaged at byte {end}", remedy="restore it from a backup, or ask another member"
            )

    @contextlib.contextmanager
    def _open(self) -> Iterator[BinaryIO]:
        with state_errors("read", self._path), self._path.open("rb") as stream:
            yield stream

    def _load(self) -> tuple[_Summary, CertificateArchive]:
        """Return the file's summary and the certificate archive. The first call scans the file, and repairs it."""
        if self._loaded is not None:
            return self._loaded

        for leftover in self._path.parent.glob(f".{self._path.name}.????????.tmp"):  # from an interrupted write
            with contextlib.suppress(OSError):
                leftover.unlink()

        summary = _Summary()
        if self._path.exists():
            with self._open() as stream:
                size = os.fstat(stream.fileno()).st_size
                for frame, end in _parse(stream, size):
                    summary.add(frame, size=end - summary.size)
                if summary.size < size:
                    self._truncate_tail(stream, end=summary.size)

        archive_path = self._path.with_name(f"{self._path.name}-certificates.pem")
        self._loaded = summary, CertificateArchive(archive_path)
        return self._loaded

    def _truncate_tail(self, stream: BinaryIO, end: int) -> None:
        """Truncate the unreadable tail. Unless it is just a torn write, quarantine the whole file first."""
        with mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            content = cast("bytes", mapped)
            is_torn = not wal.has_other_version(content, end) and wal.is_torn(content, end)

        if is_torn:
            os.truncate(self._path, end)
            return

        require_space(self._path.parent, end)
        quarantined = quarantine(self._path).name
        _log.warning("%s is unreadable from byte %d; the whole file is preserved as %s", self._path, end, quarantined)

        stream.seek(0)
        chunk_sizes = (min(_COPY_BYTES, end - offset) for offset in range(0, end, _COPY_BYTES))
        chunks = (stream.read(size) for size in chunk_sizes)
        write_atomically(self._path, chunks)

    def _write_queue(self) -> None:
        while self._queue:
            summary, archive = self._load()
            frame, studies, certificates = self._queue[0]
            archive.add(certificates)

            if frame.certified is None:
                self._append(frame, summary)
            else:
                new_entries = frame.certified.after(summary.last_index)
                if new_entries is None:
                    studies = None  # the log is being replayed, so the file may have studies that ``studies`` lacks
                else:
                    self._append_if_needed(new_entries, frame.voter_history, summary)
            self._queue.popleft()

            if studies is not None:
                deleted = summary.deleted_bytes(studies)
                threshold = max(MIN_TRIM_BYTES, TRIM_FRACTION * summary.size)
                if deleted >= threshold:
                    require_space(self._path.parent, summary.size - deleted)
                    self._trim(summary, studies)

    def _append_if_needed(self, entries: CertifiedEntries, history: VoterHistory | None, summary: _Summary) -> None:
        """Append entries if an audit needs any of them, or if their voter history replaces a stored history."""
        new_history = None if history == summary.history else history
        frame = _Frame(voter_history=new_history, certified=entries)
        replaces_history = new_history is not None and summary.history is not None
        if _audited_entries(frame) or replaces_history:
            self._append(frame, summary)

    def _append(self, frame: _Frame, summary: _Summary) -> None:
        content = wal.encode_frame(_encoder.encode(frame))
        with state_errors("write", self._path):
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

        summary.add(frame, len(content))

    def _trim(self, summary: _Summary, studies: Mapping[StudyName, Start]) -> None:
        """Rewrite the file without the entries of deleted studies."""
        _, archive = self._load()
        trimmed = _Summary()

        def needed_frames(stream: BinaryIO) -> Iterator[bytes]:
            frames = _parse(stream, summary.size)
            for frame in self._checked_frames(frames, summary.size):
                if summary.is_needed(frame, studies):
                    content = wal.encode_frame(_encoder.encode(frame))
                    trimmed.add(frame, len(content))
                    yield content

        self._loaded = None  # after an error, either file may be in place
        with self._open() as stream:
            write_atomically(self._path, needed_frames(stream))
        self._loaded = trimmed, archive


def _parse(stream: BinaryIO, size: int) -> Iterator[tuple[_Frame, int]]:
    """Yield each frame and its end offset, stopping at the first unreadable frame."""
    for payload, end in wal.read_frames(stream, size):
        try:
            frame = _decoder.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return
        yield frame, end
