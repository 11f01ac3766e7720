"""A node's models by digest (invariant 3), the one update that it keeps (invariant 5), and the update's residual."""

import mmap
import re
import threading
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.buffers import NOTHING, encode_parts
from appliance.common.errors import ApplianceError
from appliance.common.ids import Digest, Identifier, Round, StudyName, digest_of
from appliance.common.model_metadata import Epsilon, SampleCount
from appliance.protocol.messages import UpdateId
from appliance.storage.checksummed import CHECK_DISK, Absent, read_checked, read_or, write_checked
from appliance.storage.files import (
    fsync_folder,
    open_folder,
    read_if_there,
    remove_durably,
    replace_durably,
    write_atomically,
)
from appliance.storage.temp_files import IncomingFile

_DIGEST = re.compile(r"sha256:([0-9a-f]{64})")
_SUFFIX = ".safetensors"


class ModelStore:
    """Models as ``<64 hex digits>.safetensors`` in one folder, which is made if it is missing. Raises StateError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._doomed: set[Digest] = set()
        self._lock = threading.Lock()
        open_folder(folder)

    def put(self, content: bytes | memoryview) -> Digest:
        """Make a model durable and return its digest. An existing file is replaced only if it is damaged."""
        digest = digest_of(content)
        with self._lock:
            self._doomed.discard(digest)
        if isinstance(self.get(digest), bytes):
            # The name may not be durable yet, if the process was killed between the replace and this.
            fsync_folder(self._folder)
        else:
            write_atomically(self.path(digest), (content,))
        return digest

    def arriving(self) -> IncomingFile:
        """Return a file for a model that arrives part by part."""
        return IncomingFile(self._folder, self.path)

    def view(self, digest: Digest) -> memoryview:
        """Return a model's bytes, mapped and not checked. Raises ApplianceError if the model is not here."""
        try:
            with self.path(digest).open("rb") as file:
                return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        except (OSError, ValueError) as error:  # ValueError: an empty file
            raise ApplianceError(f"{digest} can't be read in {self._folder} ({error})") from None

    @property
    def longest(self) -> int:
        """The length of the longest model."""
        return max((path.stat().st_size for path in self._folder.glob(f"*{_SUFFIX}")), default=0)

    def get(self, digest: Digest) -> bytes | Absent:
        """Return a model's bytes, checked against the digest. A damaged file is removed."""
        path = self.path(digest)
        content = read_if_there(path)
        if content is None:
            return Absent(f"{digest} is not in {self._folder}")
        if digest_of(content) == digest:
            return content
        remove_durably(path)
        return Absent(f"{path} did not hold what its name says, and was removed; {CHECK_DISK}", damaged=True)

    def need(self, digest: Digest, what: str) -> bytes:
        """As ``get``, but raise ApplianceError if the model is not here. ``what`` names the model in the error."""
        content = self.get(digest)
        if isinstance(content, Absent):
            raise ApplianceError(f"{what} is not here: {content.reason}")
        return content

    def has(self, digest: Digest) -> bool:
        """Tell whether there is a file for this digest. Only ``get`` checks its content."""
        return self.path(digest).is_file()

    def digests(self) -> frozenset[Digest]:
        """Return the digests of all files."""
        return frozenset(
            "sha256:" + path.stem
            for path in self._folder.glob(f"*{_SUFFIX}")
            if _DIGEST.fullmatch("sha256:" + path.stem)
        )

    def doom(self, digests: Collection[Digest]) -> None:
        """Mark models that ``sweep`` will remove. ``put`` removes the mark, because a model may be proposed again."""
        with self._lock:
            self._doomed |= set(digests)

    def sweep(self) -> None:
        """Remove all marked models, durably."""
        while True:
            with self._lock:
                if not self._doomed:
                    return
                remove_durably(self.path(self._doomed.pop()))

    def path(self, digest: Digest) -> Path:
        """Return the path for a digest, even if there is no such file.

        A digest may come from a peer, so only 64 hex digits become a file name.
        """
        match = _DIGEST.fullmatch(digest)
        if match is None:
            raise ValueError("not a digest")
        return self._folder / (match[1] + _SUFFIX)


class PendingUpdate(Struct, frozen=True, forbid_unknown_fields=True):
    """A finished update, kept until its round is committed, so that it can be sent again to a new leader.

    Attributes:
        update_id: 16 random bytes, by which a leader counts the update only once (invariant 4).
        study, round, base: what it is for, and the model that its training started from.
        samples: how many training samples it was trained on.
        counts: how good the base is on this site's held-out rows (``appliance.aggregation.counts``).
        epsilon: the epsilon that the study has spent at this site.
        weights: safetensors bytes.
    """

    update_id: UpdateId
    study: StudyName
    round: Round
    base: Digest
    samples: SampleCount
    counts: bytes
    epsilon: Epsilon = 0.0
    weights: memoryview = NOTHING


class _Record(Struct, frozen=True, forbid_unknown_fields=True):
    """A kept update as stored in its file. The weights are in a separate file."""

    update: PendingUpdate
    weights: Digest


_record_decoder = msgspec.msgpack.Decoder(_Record)


class UpdateStore:
    """At most one kept update, durable, in a folder of its own, which is made if it is missing. Raises StateError.

    Attributes:
        weights: the store where the trainer's weights arrive, before ``keep`` makes them an update.
    """

    _MAGIC = b"p2pfl-node kept update 2\n"

    def __init__(self, folder: Path) -> None:
        self._path = folder / "update"
        self.weights = ModelStore(folder)

    def keep(self, update: PendingUpdate, weights: Digest) -> None:
        """Replace the kept update, durably. Its weights have already arrived, and are not read."""
        record = _Record(msgspec.structs.replace(update, weights=NOTHING), weights)
        write_checked(self._path, self._MAGIC, msgspec.msgpack.encode(record))
        self._remove_weights(but=weights)

    def get(self) -> PendingUpdate | Absent:
        """Return the kept update. An unreadable one is set aside, and must be trained again."""
        beside = self._path.parent.glob(f"*{_SUFFIX}")
        record = read_checked(self._path, self._MAGIC, _record_decoder.decode, with_it=beside)
        if not isinstance(record, _Record):
            return record or Absent("no update is kept")
        weights = self.weights.get(record.weights)
        if isinstance(weights, Absent):
            remove_durably(self._path)
            return Absent(weights.reason, damaged=True)
        return msgspec.structs.replace(record.update, weights=memoryview(weights))

    def drop(self) -> None:
        """Remove the kept update, durably, if there is one."""
        remove_durably(self._path)
        self._remove_weights()

    def _remove_weights(self, but: Digest = "") -> None:
        self.weights.doom(self.weights.digests() - {but})
        self.weights.sweep()


class Residual(Struct, frozen=True, forbid_unknown_fields=True):
    """What the encoding of this update and all earlier ones has lost (``appliance.aggregation.compression``).

    Attributes:
        update_id, study: the update's.
        key_id: of the leader's key with which the update was accepted.
        weights: safetensors bytes, float32, of the model's layout.
    """

    update_id: UpdateId
    study: StudyName
    key_id: Identifier
    weights: memoryview


_residual_decoder = msgspec.msgpack.Decoder(Residual)


class ResidualStore:
    """Two residuals, durable: of the last update that counted, and of the next one, which may or may not count.

    The files lie in the folder of an ``UpdateStore``, which is made if it is missing. Raises StateError.
    """

    _MAGIC = b"p2pfl-node residual 1\n"

    def __init__(self, folder: Path) -> None:
        self._path, self._next = folder / "residual", folder / "residual.next"
        open_folder(folder)
        for path in (self._path, self._next):  # sets an unreadable file aside before another one replaces it
            read_or(None, path, self._MAGIC, _residual_decoder.decode)

    def get(self) -> Residual | Absent:
        """Return the residual of the last update that counted. An unreadable one is set aside."""
        return read_checked(self._path, self._MAGIC, _residual_decoder.decode) or Absent("no residual is kept")

    def put_next(self, residual: Residual) -> None:
        """Replace the next update's residual, durably. ``settle`` decides whether it counts."""
        write_checked(self._next, self._MAGIC, *encode_parts(residual))

    def settle(self, update_id: bytes, key_id: bytes) -> Absent | None:
        """After the commit of a round with this key: keep the next residual if its update was accepted with the key.

        Otherwise the next residual is removed: the update did not count, or nobody can tell. A second call changes
        nothing. Returns the reason if the next residual was damaged.
        """
        found = read_checked(self._next, self._MAGIC, _residual_decoder.decode)
        if found is None or isinstance(found, Absent):
            return found
        if (found.update_id, found.key_id) == (update_id, key_id):
            replace_durably(self._next, self._path)
        else:
            remove_durably(self._next)
        return None

    def drop(self) -> None:
        """Remove the residual that ``get`` returns, durably, if there is one."""
        remove_durably(self._path)
