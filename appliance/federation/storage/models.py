"""Durable stores for content-addressed models, the pending update and its compression residual."""

import logging
import math
import os
import re
import threading
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError
from appliance.common.ids import Digest, Identifier, Round, StudyName, compute_digest
from appliance.common.zero_copy import EMPTY_VIEW, BytesLike, encode_parts, hash_buffer
from appliance.federation.storage.verified_copies import VerifiedCopies
from appliance.protocol.messages import UpdateId
from appliance.protocol.model_metadata import Epsilon, SampleCount
from appliance.protocol.transcript import Question
from appliance.system.checksummed import CHECK_DISK, Absent, read_checksummed, read_or_default, write_checksummed
from appliance.system.file_buffer import FileBuffer
from appliance.system.files import (
    fsync_directory,
    prepare_directory,
    read_if_exists,
    remove,
    remove_durably,
    replace_durably,
    require_space,
    state_error,
    write_atomically,
)
from appliance.system.temp_files import IncomingFile

T = TypeVar("T")

_DIGEST = re.compile(r"sha256:([0-9a-f]{64})")
_SUFFIX = ".safetensors"
_SMALL_FILE_BYTES = 16 * 2**20
"""A file of up to this size is verified whenever it is opened."""
_VERIFIED_FOR_S = 600.0
"""A larger file that is unchanged is not hashed again for this long, as a round reads it repeatedly."""

log = logging.getLogger(__name__)


class ModelStore:
    """A directory of models named ``<SHA-256 in hex>.safetensors``. It is created if missing. Raises StateError."""

    def __init__(self, directory: Path, *, keeps_copies: bool = False) -> None:
        """``keeps_copies`` trades memory for faster reads; see ``VerifiedCopies``."""
        self._directory = directory
        self._keeps_copies = keeps_copies
        self._pending_deletions: set[Digest] = set()
        self._lock = threading.Lock()
        self._verified: dict[tuple[Digest, int, int], float] = {}
        """When each large file was hashed, by its digest, inode and change time."""
        self._copies = VerifiedCopies()
        prepare_directory(directory)

    def put(self, content: bytes | memoryview) -> Digest:
        """Store a model durably and return its digest. An existing file is replaced only if it is corrupt."""
        digest = compute_digest(content)
        if not self.keep(digest):
            require_space(self._directory, len(content))
            write_atomically(self.path(digest), (content,))
        return digest

    def put_chunks(self, chunks: Iterable[BytesLike], size: int = 0) -> Digest:
        """Store a model of about ``size`` bytes durably, holding one chunk at a time, and return its digest."""
        with self.open_incoming(size) as file:
            for chunk in chunks:
                file.write(chunk)
            return file.commit()

    def keep(self, digest: Digest) -> bool:
        """Cancel any pending deletion of a model, and return whether it is intact and durable."""
        self._cancel_deletion(digest)
        if isinstance(self.open(digest), Absent):
            return False

        # The directory entry may not be durable yet, if a process was killed right after the rename.
        self._sync_directory()
        return True

    def _sync_directory(self) -> None:
        fsync_directory(self._directory)

    def _cancel_deletion(self, digest: Digest) -> Path:
        """Cancel any pending deletion of a model, and return its path."""
        with self._lock:
            self._pending_deletions.discard(digest)
        return self.path(digest)

    def open_incoming(self, size: int = 0) -> IncomingFile:
        """Return a temporary file for a model that is received in chunks. ``size`` bytes must fit on the disk."""
        return IncomingFile(self._directory, claim=self._cancel_deletion, on_stored=self._on_stored, size=size)

    def _on_stored(self, digest: Digest, file: FileBuffer) -> None:
        self._sync_directory()
        self._on_verified(digest, file)

    def require_space(self, size: int) -> None:
        """Raise DiskFullError unless ``size`` more bytes fit."""
        require_space(self._directory, size)

    def open_unverified(self, digest: Digest) -> FileBuffer:
        """Open a model to read its header. Raises ApplianceError if it is missing."""
        try:
            descriptor = os.open(self.path(digest), os.O_RDONLY)
            return FileBuffer(descriptor, self._directory)
        except OSError as error:
            raise ApplianceError(f"{digest} can't be read in {self._directory} ({error})") from None

    def open(self, digest: Digest) -> FileBuffer | Absent:
        """Return a model's file, verified against the digest, without loading it. A corrupt file is removed."""
        try:
            descriptor = os.open(self.path(digest), os.O_RDONLY)
            file = FileBuffer(descriptor, self._directory)
        except FileNotFoundError:
            return self._missing(digest)
        except OSError as error:
            raise state_error("read", self.path(digest), error) from error

        if self._keeps_copies and len(file) <= _SMALL_FILE_BYTES:
            is_intact = self._copies.verify(digest, file)
            return file if is_intact else self._remove_corrupt(digest)

        now = system_clock()
        verified_at = self._verified.get(_identity(digest, file), -math.inf)
        if now < verified_at + _VERIFIED_FOR_S:
            return file

        if hash_buffer(file) != digest:
            return self._remove_corrupt(digest)
        self._on_verified(digest, file)
        return file

    def _on_verified(self, digest: Digest, file: FileBuffer) -> None:
        """Remember that a large file matches its digest, and forget the verifications that have expired."""
        if len(file) <= _SMALL_FILE_BYTES:
            return

        now = system_clock()
        recent = {
            key: verified_at for key, verified_at in self._verified.items() if now < verified_at + _VERIFIED_FOR_S
        }
        recent[_identity(digest, file)] = now
        self._verified = recent

    def get(self, digest: Digest) -> bytes | Absent:
        """Return a model's bytes, verified against the digest. A corrupt file is removed."""
        content = read_if_exists(self.path(digest))
        if content is None:
            return self._missing(digest)
        if compute_digest(content) != digest:
            return self._remove_corrupt(digest)
        return content

    def _missing(self, digest: Digest) -> Absent:
        return Absent(f"{digest} is not in {self._directory}")

    def _remove_corrupt(self, digest: Digest) -> Absent:
        path = self.path(digest)
        remove_durably(path)
        reason = f"{path} did not match its digest, and was removed; {CHECK_DISK}"
        log.warning("%s", reason)  # here, because most callers only fetch the model again
        return Absent(reason=reason, damaged=True)

    def require(self, digest: Digest, description: str) -> bytes:
        """Return a model's verified bytes. Raises ApplianceError, with ``description``, if it is missing or corrupt."""
        return _require(self.get(digest), description)

    def require_file(self, digest: Digest, description: str) -> FileBuffer:
        """Return a model's verified file. Raises ApplianceError, with ``description``, if it is missing or corrupt."""
        return _require(self.open(digest), description)

    def has(self, digest: Digest) -> bool:
        """Return whether a file exists for this digest. Its content is not verified."""
        return self.path(digest).is_file()

    def digests(self) -> frozenset[Digest]:
        """Return the digests of all stored models."""
        candidates = ["sha256:" + path.stem for path in self._directory.glob(f"*{_SUFFIX}")]
        return frozenset(digest for digest in candidates if _DIGEST.fullmatch(digest))

    def mark_for_deletion(self, digests: Collection[Digest]) -> None:
        """Mark models for ``delete_marked``. Storing a model clears its mark: it may be proposed again."""
        with self._lock:
            self._pending_deletions |= set(digests)

    def delete_marked(self) -> None:
        """Delete all marked models, durably."""
        has_deleted = False
        while True:
            with self._lock:
                if not self._pending_deletions:
                    break
                digest = self._pending_deletions.pop()
                remove(self.path(digest))
            self._copies.discard(digest)
            has_deleted = True

        if has_deleted:
            self._sync_directory()

    def path(self, digest: Digest) -> Path:
        """Return the path for a digest, whether or not the file exists.

        A digest may come from a peer, so only 64 hex digits are accepted as a file name.
        """
        match = _DIGEST.fullmatch(digest)
        if match is None:
            raise ValueError("not a digest")
        hex_digits = match[1]
        return self._directory / (hex_digits + _SUFFIX)


def _identity(digest: Digest, file: FileBuffer) -> tuple[Digest, int, int]:
    """Return a key that changes when a model's file is replaced or modified: its digest, inode and change time."""
    return digest, file.stat.st_ino, file.stat.st_ctime_ns


def _require(model: T | Absent, description: str) -> T:
    if isinstance(model, Absent):
        raise ApplianceError(f"{description} is missing: {model.reason}")
    return model


class PendingUpdate(Struct, frozen=True, forbid_unknown_fields=True):
    """A trained update, retained until its round is committed so that it can be resent to a new leader.

    Attributes:
        update_id: 16 random bytes, by which the aggregator recognizes a resent update and counts it only once.
        study, round, base: the study and round that it is for, and the model that training started from.
        samples: the number of training samples.
        counts: the base model's evaluation statistics on the local validation set (``appliance.aggregation.counts``).
        epsilon: the privacy budget that the study has spent at this site.
        weights: safetensors bytes or, in an analysis, a ``Contribution``.
        question: in an analysis, the question that the contribution answers.
    """

    update_id: UpdateId
    study: StudyName
    round: Round
    base: Digest
    samples: SampleCount
    counts: bytes
    epsilon: Epsilon = 0.0
    weights: memoryview = EMPTY_VIEW
    question: Question | msgspec.UnsetType = msgspec.UNSET


class _Record(Struct, frozen=True, forbid_unknown_fields=True):
    """The on-disk form of a pending update. The weights are in a separate file."""

    update: PendingUpdate
    weights: Digest


_record_decoder = msgspec.msgpack.Decoder(_Record)


class _WeightStore(ModelStore):
    """A store for an update's weights that never syncs its directory.

    Weights count only once a record in the same directory names them, and writing that record syncs the directory.
    """

    def _sync_directory(self) -> None:
        pass


class UpdateStore:
    """Durably stores at most one pending update in its own directory, which is created if missing. Raises StateError.

    Attributes:
        weights: the store to which the trainer's weights are written, before ``save`` makes them the pending update.
    """

    _MAGIC = b"p2pfl-node kept update 2\n"

    def __init__(self, directory: Path) -> None:
        self._path = directory / "update"
        self.weights: ModelStore = _WeightStore(directory, keeps_copies=True)

    def save(self, update: PendingUpdate, weights: Digest) -> None:
        """Replace the pending update, durably. Its weights must already be stored; they are not read."""
        without_weights = msgspec.structs.replace(update, weights=EMPTY_VIEW)
        record = _Record(update=without_weights, weights=weights)
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(record))
        self._remove_weights(keep=weights)

    def get(self) -> PendingUpdate | Absent:
        """Return the pending update, with memory-mapped weights. An unreadable update is quarantined."""
        opened = self.open()
        if isinstance(opened, Absent):
            return opened

        update, weights_file = opened
        return msgspec.structs.replace(update, weights=weights_file.view())

    def open(self) -> tuple[PendingUpdate, FileBuffer] | Absent:
        """Return the pending update without its weights, and their file. An unreadable update is quarantined."""
        record = self._read_record()
        if record is None:
            return Absent("there is no pending update")
        if isinstance(record, Absent):
            return record

        weights = self.weights.open(record.weights)
        if isinstance(weights, Absent):
            remove_durably(self._path)
            return Absent(reason=weights.reason, damaged=True)
        return record.update, weights

    def _read_record(self) -> _Record | Absent | None:
        """Return the pending update's record; ``Absent`` if it is unreadable, and None if there is no record."""
        weight_files = self._path.parent.glob(f"*{_SUFFIX}")
        return read_checksummed(self._path, self._MAGIC, _record_decoder.decode, related=weight_files)

    def discard(self, update_id: bytes, *, keep: Digest = "") -> None:
        """Remove the pending update durably, unless another update has replaced it. The weights ``keep`` stay."""
        record = self._read_record()
        if isinstance(record, _Record) and record.update.update_id == update_id:
            remove(self._path)
            self._remove_weights(keep)
            fsync_directory(self._path.parent)

    def discard_weights(self, digest: Digest) -> None:
        """Delete weights that the trainer has written, unless the pending update has weights with the same digest.

        That happens with empty weights, which all have one digest.
        """
        record = read_checksummed(self._path, self._MAGIC, _record_decoder.decode)
        is_in_use = isinstance(record, _Record) and record.weights == digest
        if not is_in_use:
            self.weights.mark_for_deletion({digest})
            self.weights.delete_marked()

    def _remove_weights(self, keep: Digest = "") -> None:
        self.weights.mark_for_deletion(self.weights.digests() - {keep})
        self.weights.delete_marked()


class Residual(Struct, frozen=True, forbid_unknown_fields=True):
    """The compression error accumulated up to this update, for error feedback (``sealed.compression``).

    Attributes:
        update_id, study: identify the update.
        key_id: identifies the aggregator's key under which the update was accepted.
        weights: safetensors bytes, float32, with the model's layout.
    """

    update_id: UpdateId
    study: StudyName
    key_id: Identifier
    weights: memoryview


_residual_decoder = msgspec.msgpack.Decoder(Residual)


class ResidualStore:
    """Durably stores the residual of the last aggregated update, and the tentative residual of the next update.

    The files share the directory of an ``UpdateStore``, which is created if missing. Raises StateError.
    """

    _MAGIC = b"p2pfl-node residual 1\n"

    def __init__(self, directory: Path) -> None:
        self._path = directory / "residual"
        self._next = directory / "residual.next"
        prepare_directory(directory)
        for path in (self._path, self._next):  # quarantine unreadable files before they are overwritten
            read_or_default(None, path, self._MAGIC, _residual_decoder.decode)

    def get(self) -> Residual | Absent:
        """Return the residual of the last aggregated update. An unreadable residual is quarantined."""
        residual = read_checksummed(self._path, self._MAGIC, _residual_decoder.decode)
        if residual is None:
            return Absent("no residual is stored")
        return residual

    def put_next(self, residual: Residual) -> None:
        """Replace the tentative residual, durably. ``resolve_next`` later promotes or discards it."""
        write_checksummed(self._next, self._MAGIC, *encode_parts(residual))

    def resolve_next(self, update_id: bytes, key_id: bytes) -> Absent | None:
        """Promote the tentative residual if its update was accepted under the key of the round just committed.

        Otherwise discard it: the update was not aggregated, or its outcome is unknown. Idempotent. Returns the reason
        if the tentative residual was unreadable.
        """
        tentative = read_checksummed(self._next, self._MAGIC, _residual_decoder.decode)
        if tentative is None or isinstance(tentative, Absent):
            return tentative

        was_aggregated = tentative.update_id == update_id and tentative.key_id == key_id
        if was_aggregated:
            replace_durably(self._next, self._path)
        else:
            remove_durably(self._next)
        return None

    def clear(self) -> None:
        """Remove the residual that ``get`` returns, if any, durably."""
        remove_durably(self._path)
