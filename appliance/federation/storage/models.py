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
_REHASH_LIMIT_BYTES = 16 * 2**20
_VERIFIED_FOR_S = 600.0
"""A round reads its files several times. An unchanged one above the size limit is not hashed again so soon."""

log = logging.getLogger(__name__)


class ModelStore:
    """A directory of models named ``<SHA-256 in hex>.safetensors``. It is created if missing. Raises StateError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._marked: set[Digest] = set()
        self._lock = threading.Lock()
        self._verified: dict[tuple[Digest, int, int], float] = {}
        """When each large file was hashed, by its digest, inode and change time."""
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
        self._claim(digest)
        if isinstance(self.open(digest), Absent):
            return False
        # The directory entry may not be durable yet, if a process was killed right after the rename.
        self._sync_directory()
        return True

    def _sync_directory(self) -> None:
        fsync_directory(self._directory)

    def _claim(self, digest: Digest) -> Path:
        with self._lock:
            self._marked.discard(digest)
        return self.path(digest)

    def open_incoming(self, size: int = 0) -> IncomingFile:
        """Return a temporary file for a model that is received in chunks. ``size`` bytes must fit on the disk."""
        return IncomingFile(self._directory, self._claim, self._on_stored, size)

    def _on_stored(self, digest: Digest, file: FileBuffer) -> None:
        self._sync_directory()
        self._on_verified(digest, file)

    def require_space(self, size: int) -> None:
        """Raise DiskFullError unless ``size`` more bytes fit."""
        require_space(self._directory, size)

    def open_unverified(self, digest: Digest) -> FileBuffer:
        """Open a model to read its header. Raises ApplianceError if it is missing."""
        try:
            return FileBuffer(os.open(self.path(digest), os.O_RDONLY), self._directory)
        except OSError as error:
            raise ApplianceError(f"{digest} can't be read in {self._directory} ({error})") from None

    def open(self, digest: Digest) -> FileBuffer | Absent:
        """Like ``get``, but leave the model on disk."""
        try:
            file = FileBuffer(os.open(self.path(digest), os.O_RDONLY), self._directory)
        except FileNotFoundError:
            return self._missing(digest)
        except OSError as error:
            raise state_error("read", self.path(digest), error) from error
        if system_clock() < self._verified.get(_identity(digest, file), -math.inf) + _VERIFIED_FOR_S:
            return file
        if hash_buffer(file) != digest:
            return self._remove_corrupt(digest)
        self._on_verified(digest, file)
        return file

    def _on_verified(self, digest: Digest, file: FileBuffer) -> None:
        if len(file) > _REHASH_LIMIT_BYTES:
            now = system_clock()
            recent = {key: at for key, at in self._verified.items() if now < at + _VERIFIED_FOR_S}
            self._verified = {**recent, _identity(digest, file): now}

    def get(self, digest: Digest) -> bytes | Absent:
        """Return a model's bytes, verified against the digest. A corrupt file is removed."""
        content = read_if_exists(self.path(digest))
        if content is None:
            return self._missing(digest)
        return content if compute_digest(content) == digest else self._remove_corrupt(digest)

    def _missing(self, digest: Digest) -> Absent:
        return Absent(f"{digest} is not in {self._directory}")

    def _remove_corrupt(self, digest: Digest) -> Absent:
        path = self.path(digest)
        remove_durably(path)
        reason = f"{path} did not match its digest, and was removed; {CHECK_DISK}"
        log.warning("%s", reason)  # here, because most callers only fetch the model again
        return Absent(reason, damaged=True)

    def require(self, digest: Digest, description: str) -> bytes:
        """Like ``get``, but raise ApplianceError if the model is missing. ``description`` names it in the error."""
        return _require(self.get(digest), description)

    def require_file(self, digest: Digest, description: str) -> FileBuffer:
        """Like ``require``, but leave the model on disk."""
        return _require(self.open(digest), description)

    def has(self, digest: Digest) -> bool:
        """Return whether a file exists for this digest. Its content is not verified."""
        return self.path(digest).is_file()

    def digests(self) -> frozenset[Digest]:
        """Return the digests of all stored models."""
        return frozenset(
            "sha256:" + path.stem
            for path in self._directory.glob(f"*{_SUFFIX}")
            if _DIGEST.fullmatch("sha256:" + path.stem)
        )

    def mark_for_deletion(self, digests: Collection[Digest]) -> None:
        """Mark models for ``delete_marked``. Storing a model clears its mark: it may be proposed again."""
        with self._lock:
            self._marked |= set(digests)

    def delete_marked(self) -> None:
        """Delete all marked models, durably."""
        has_deleted = False
        while True:
            with self._lock:
                if not self._marked:
                    break
                remove(self.path(self._marked.pop()))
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
        return self._directory / (match[1] + _SUFFIX)


def _identity(digest: Digest, file: FileBuffer) -> tuple[Digest, int, int]:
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
        question: that of the contribution.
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
    """Weights count only once a record in the same directory names them. Its fsync also makes their names durable."""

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
        self.weights: ModelStore = _WeightStore(directory)

    def save(self, update: PendingUpdate, weights: Digest) -> None:
        """Replace the pending update, durably. Its weights must already be stored; they are not read."""
        record = _Record(msgspec.structs.replace(update, weights=EMPTY_VIEW), weights)
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(record))
        self._remove_weights(keep=weights)

    def get(self) -> PendingUpdate | Absent:
        """Return the pending update, with memory-mapped weights. An unreadable one is quarantined."""
        opened = self.open()
        return opened if isinstance(opened, Absent) else msgspec.structs.replace(opened[0], weights=opened[1].view())

    def open(self) -> tuple[PendingUpdate, FileBuffer] | Absent:
        """Like ``get``, but return the weights separately, on disk."""
        record = self._read_record()
        if not isinstance(record, _Record):
            return record or Absent("there is no pending update")
        weights = self.weights.open(record.weights)
        if isinstance(weights, Absent):
            remove_durably(self._path)
            return Absent(weights.reason, damaged=True)
        return record.update, weights

    def _read_record(self) -> _Record | Absent | None:
        weight_files = self._path.parent.glob(f"*{_SUFFIX}")
        return read_checksummed(self._path, self._MAGIC, _record_decoder.decode, related=weight_files)

    def discard(self, update_id: bytes) -> None:
        """Remove the pending update durably, unless another one has replaced it."""
        record = self._read_record()
        if isinstance(record, _Record) and record.update.update_id == update_id:
            remove(self._path)
            self._remove_weights()
            fsync_directory(self._path.parent)

    def discard_weights(self, digest: Digest) -> None:
        """Delete weights that the trainer has written, unless the pending update has the same, as empty ones do."""
        record = read_checksummed(self._path, self._MAGIC, _record_decoder.decode)
        if not isinstance(record, _Record) or record.weights != digest:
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
    """Durably stores two residuals: that of the last aggregated update, and a tentative one for the next update.

    The files share the directory of an ``UpdateStore``, which is created if missing. Raises StateError.
    """

    _MAGIC = b"p2pfl-node residual 1\n"

    def __init__(self, directory: Path) -> None:
        self._path, self._next = directory / "residual", directory / "residual.next"
        prepare_directory(directory)
        for path in (self._path, self._next):  # quarantine unreadable files before they are overwritten
            read_or_default(None, path, self._MAGIC, _residual_decoder.decode)

    def get(self) -> Residual | Absent:
        """Return the residual of the last aggregated update. An unreadable one is quarantined."""
        return read_checksummed(self._path, self._MAGIC, _residual_decoder.decode) or Absent("no residual is stored")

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
        if (tentative.update_id, tentative.key_id) == (update_id, key_id):
            replace_durably(self._next, self._path)
        else:
            remove_durably(self._next)
        return None

    def clear(self) -> None:
        """Remove the residual that ``get`` returns, if any, durably."""
        remove_durably(self._path)
